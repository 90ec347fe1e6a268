"""The first site of a ring loses all its disks, and restarts while the other is unreachable."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import dynamo
import dynamo.admin
from dynamo.server.config import load
from dynamo.server.startup import site_seeds
from tests.support.plugins.ports import port_ranges
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

DYNAMO = [sys.executable, "-m", "dynamo"]
EU, US = ("n1", "n2"), ("n3",)


class Deployment:
    """The files and processes of two sites. Only the first is a member at first."""

    def __init__(self, folder: Path, *flags: str) -> None:
        self.folder = folder
        self._nodes: dict[str, subprocess.Popen[bytes]] = {}
        client, peer = port_ranges(3)[:2]
        self.url = f"dynamo://127.0.0.1:{client},127.0.0.1:{client + 1}"
        self.url += f"?key={folder / 'admin.key'}" if flags else ""
        ports = f"--client-port {client} --peer-port {peer}"
        self.run(f"config init . --nodes 2 --site eu {ports} {' '.join(flags)}")
        for name in EU:
            self.edit(name, r"\[cluster\]", "[cluster]\npartitions = 4")
        self.run("config init --join n1.toml --site us")

    def run(self, command: str) -> None:
        subprocess.run([*DYNAMO, *command.split()], cwd=self.folder, check=True)

    def edit(self, name: str, pattern: str, replacement: str) -> None:
        file = self.folder / f"{name}.toml"
        file.write_text(re.sub(pattern, replacement, file.read_text(), count=1, flags=re.DOTALL))

    def start(self, *names: str) -> None:
        for name in names:
            command = [*DYNAMO, "node", "start", "-c", f"{name}.toml"]
            with (self.folder / f"{name}.log").open("w") as log:
                self._nodes[name] = subprocess.Popen(
                    command, cwd=self.folder, stdout=subprocess.PIPE, stderr=log
                )
        for name in names:
            assert self._nodes[name].stdout.readline(), self.log(name)

    def log(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text()

    def kill(self, *names: str) -> None:
        for name in names or [*self._nodes]:
            with self._nodes.pop(name) as node:
                node.kill()

    def add_site(self) -> None:
        """Start the ring, add the second site, and write a key to both."""
        self.start(*EU)
        with dynamo.admin.connect(self.url) as admin:
            assert admin.health(wait=60).ok
            if "key=" in self.url:
                self.run(f"keys admit n3.key --url {self.url}")
            self.start(*US)

            def has_joined() -> bool:
                with suppress(dynamo.admin.Refused):  # until the ring has discovered the node
                    admin.join("n3", site="us")
                    return True
                return False

            until(has_joined, 60)
            admin.replicas(1, site="us")
            admin.commit(admin.plan(), wait=120)
        with dynamo.connect(self.url, timeout=30) as kv:
            kv.put("key", 1, sites=2)

    def exposed(self) -> list[dict[str, Any]]:
        self.run(f"health --wait 60s --url {self.url}")
        command = [*DYNAMO, "doctor", "--json", "--url", self.url]
        report = json.loads(subprocess.run(command, capture_output=True, check=False).stdout)
        return [x for x in report["findings"] if "another site" in x["what"]]

    def rebuild_first_site(self) -> None:
        self.kill()
        for name in EU:
            shutil.rmtree(self.folder / name)
        self.start(*EU)

    def check_waits_then_recovers(self) -> None:
        errors = dynamo.OperationError, ConnectionError
        with pytest.raises(errors), dynamo.connect(self.url, timeout=3) as kv:
            kv.get("key")
        self.start(*US)
        with dynamo.admin.connect(self.url) as admin:
            assert admin.health(wait=60).ok
        with dynamo.connect(self.url, timeout=30) as kv:
            assert kv["key"] == 1


@pytest.fixture
def ring(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Deployment]:
    deployment = Deployment(tmp_path, *getattr(request, "param", ()))
    yield deployment
    deployment.kill()


@pytest.mark.heavy
@pytest.mark.net
@pytest.mark.parametrize("ring", [(), ("--secure",)], indirect=True, ids=["open", "secure"])
def test_rebuilt_first_site_waits_for_the_other_site(ring: Deployment):
    ring.add_site()
    assert ring.exposed() == []
    ring.rebuild_first_site()
    assert str(ring.folder / "n1.seeds") in ring.log("n1")
    ring.check_waits_then_recovers()


@pytest.mark.heavy
@pytest.mark.net
def test_doctor_gives_the_configuration_for_nodes_that_cannot_record_seeds(ring: Deployment):
    for name in EU:
        (ring.folder / f"{name}.seeds.part").mkdir()  # makes the write fail, even for root
    ring.add_site()
    (finding,) = ring.exposed()
    assert sorted(finding["nodes"]) == [*EU]
    seeds = re.search(r'\["[^]]+\]', finding["fix"])[0]
    for name in EU:
        ring.edit(name, r"\n\[\[members\]\].*", f"\nseeds = {seeds}\n")
    ring.rebuild_first_site()
    ring.check_waits_then_recovers()
    assert ring.exposed() == []


def test_joining_node_can_start_before_the_ring(ring: Deployment):
    assert load(ring.folder / "n3.toml", {}).cluster == load(ring.folder / "n1.toml", {}).cluster


@pytest.mark.quick
@pytest.mark.parametrize(
    ("contents", "environ", "creates_ring"),
    [
        ('{"ring": "LABEL", "seeds": ["127.0.0.1:1"]}', {}, False),
        ('{"ring": "LAB', {}, False),
        ('{"ring": "LABEL", "seeds": ["127.0.0.1:99999"]}', {}, False),
        ('{"ring": "another ring", "seeds": ["127.0.0.1:1"]}', {}, True),
        ('{"ring": "LABEL", "seeds": ["127.0.0.1:1"]}', {"DYNAMO_NODE_DURABILITY": "memory"}, True),
    ],
)
def test_recorded_seeds_apply_to_the_same_ring_on_disk(
    tmp_path: Path, contents: str, environ: dict[str, str], creates_ring: bool
):
    (tmp_path / "n1.toml").write_text(
        '[node]\nname = "n1"\n'
        '[[members]]\nname = "n1"\nclient = "127.0.0.1:7001"\npeer = "127.0.0.1:7101"\n'
    )
    settings = load(tmp_path / "n1.toml", environ)
    (tmp_path / "n1.seeds").write_text(contents.replace("LABEL", settings.label))
    assert bool(site_seeds.effective_settings(settings).members) == creates_ring


def test_seeds_next_to_the_data_directory_apply_too(tmp_path: Path):
    (tmp_path / "n1.toml").write_text(
        '[node]\nname = "n1"\ndata_dir = "volume/data"\n'
        '[[members]]\nname = "n1"\nclient = "127.0.0.1:7001"\npeer = "127.0.0.1:7101"\n'
    )
    settings = load(tmp_path / "n1.toml", {})
    (tmp_path / "volume").mkdir()
    (tmp_path / "n1.seeds.part").mkdir()  # makes the write fail, even for root
    assert site_seeds._write(settings, ["127.0.0.1:1"])
    assert site_seeds.effective_settings(settings).seeds == ["127.0.0.1:1"]


@pytest.mark.net
def test_local_ring_that_has_grown_waits_for_later_members_until_it_is_reset(tmp_path: Path):
    with dynamo.local(nodes=1, path=tmp_path, partitions=4) as local:
        local.change([{"verb": "join", "node": local.add_node()}])
        until((tmp_path / "n1.seeds").exists, 60)
    shutil.rmtree(tmp_path / "n1")
    with dynamo.local(path=tmp_path, partitions=4):
        assert "waiting for its ring" in (tmp_path / "n1/node.log").read_text()
    for name in ("n1", "n2"):
        shutil.rmtree(tmp_path / name)
    (tmp_path / "ring.json").unlink()
    with dynamo.local(nodes=1, path=tmp_path, partitions=4) as local, local.client() as kv:
        kv.put("key", 1)
