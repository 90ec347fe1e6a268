"""The manual's ring on substitute hosts, and the steps that its recovery tests share."""

from __future__ import annotations

import json
import os
import re
import signal
from collections.abc import Iterator
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any

import pytest

import dynamo
import dynamo.admin
from dynamo.admin.connection import AdminConnection
from dynamo.admin.progress import wait_until
from dynamo.admin.survey import collect_survey
from dynamo.cli.main import main
from tests.support.docs.pages import DOCS, THREE_HOSTS, shell_environment
from tests.support.docs.procedures import Step, Terminal, steps
from tests.support.docs.recovery_steps import Reader, is_shown
from tests.support.hosts.stand_in_hosts import on_loopback

BEFORE, NODE, REPLACE = "Before you start", "A node is lost", "Replace or remove a dead node"
MACHINES, WITHOUT_KEYS = "Every machine is lost", "Restore without the access keys"
RETURN, REVOKED = "A removed node or site returns", "If its access key was revoked"
BACKUPS, QUARANTINE = DOCS / "operating/backup-and-repair.md", "Quarantined keys"
FIRST, US = ("n1", "n2", "n3"), ("n4", "n5", "n6")
FIRST_URL = "dynamo://10.0.0.1:7001,10.0.0.2:7001,10.0.0.3:7001"
START = "3. Start the nodes under systemd"
WAIT_S = 120


def address(name: str) -> str:
    return f"10.0.0.{name[1:]}"


class Deployment(Terminal):
    """The manual's ring on `stand_in_hosts`, and the siblings that each key should have."""

    def __init__(self, folder: Path) -> None:
        environment = shell_environment(folder / "bin", None)
        super().__init__(folder, ["bash"], environment | {"DYNAMO_CLUSTER_PARTITIONS": "8"})
        self.expected: dict[str, list[Any]] = {}

    def run(self, command: str, code: int = 0) -> str:
        """Run a command. Its output and the files in `prod` get the manual's addresses."""
        printed = super().run(on_loopback(command, self.folder), code)
        network = on_loopback("10.0.0.1:1", self.folder).removesuffix("1:1")
        for file in self.folder.glob("prod/*.toml"):
            file.write_text(file.read_text().replace(network, "10.0.0."))
        printed = re.sub(rf"{re.escape(str(self.folder))}/hosts/[\d.]+", "", printed)
        return printed.replace(network, "10.0.0.")

    def create(self) -> None:
        """Start the ring, and store values, siblings, a TTL, a counter and tombstones."""
        self.deploy()
        self.write({f"key{number}": number for number in range(60)})
        self.write({"key0": None, "key1": None, "key2": "overwritten"})
        with self.client() as kv:
            kv.put("key3", 33, context=None)
            kv.put("expiring", 1, ttl=3600)
            kv.bucket("other").counter("visits").increment(7)
            kv.wait_converged(timeout=WAIT_S)
        self.expected |= {"key3": [3, 33], "expiring": [1]}

    def deploy(self) -> None:
        self.follow(steps(THREE_HOSTS, "2. Configure"))
        self.start_configured()

    def start_configured(self) -> None:
        self.follow(steps(THREE_HOSTS, START))
        Reader(self).follow(BEFORE)
        self.await_health()

    def add(self, *names: str, options: str = "") -> None:
        """Follow the steps that `config init` prints, up to `cluster join`."""
        hosts = ",".join(map(address, names))
        init = f"dynamo config init --join prod/n1.toml --hosts {hosts} {options}"
        printed = re.findall(r"(?m)^  (.*)", self.run(init).partition("dynamo cluster join")[0])
        self.follow([Step(command, "") for command in printed if command])

    def add_site(self) -> None:
        self.add(*US, options="--site us")
        for name in US:
            self.call("cluster", "join", name, "--site", "us")
        with dynamo.admin.connect(self.url()) as admin:
            admin.replicas(3, site="us")
            admin.apply(wait=WAIT_S)
            assert admin.health(wait=WAIT_S).ok

    def replace_first_node(self) -> None:
        """Replace n1, so that the members differ from those in every configuration file."""
        self.add("n4")
        self.call("cluster", "replace", "n1", "n4")
        self.call("cluster", "commit", "--yes", "--wait")
        self.use("dynamo://10.0.0.2:7001,10.0.0.3:7001,10.0.0.4:7001")
        self.destroy_hosts("n1")
        self.call("keys", "revoke", "n1")

    def use(self, url: str) -> None:
        self.run(f"export DYNAMO_URL='{url}'")

    def url(self) -> str:
        """Return the URL and the access key that the shell's commands use."""
        url, key = self.run("echo $DYNAMO_URL $DYNAMO_KEY").split()
        url = on_loopback(url, self.folder)
        return f"{url}{'&' if '?' in url else '?'}key={self.folder / key}"

    def call(self, *words: str) -> None:
        """Run a command that is not on the page in this process, which is cheaper."""
        assert main([*words, "--url", self.url()]) == 0

    def client(self, **options: Any) -> dynamo.Client:
        return dynamo.connect(self.url(), timeout=10, wait=WAIT_S, **options)

    def start(self, *names: str) -> None:
        for name in names:
            self.run(f"ssh root@{address(name)} systemctl start dynamo@{name}")

    def home(self, name: str) -> Path:
        return self.folder / "hosts" / address(name) / "var/lib/dynamo"

    def kill(self, *names: str) -> None:
        for name in names:
            os.kill(int((self.home(name) / name / "pid").read_text()), signal.SIGKILL)
        for name in names:
            self.run(f"flock hosts/{address(name)}/{name}.unit true")  # waits for the exit

    def destroy(self, *names: str) -> None:
        """Kill nodes, and delete their data directories."""
        self.kill(*names)
        self.run(f"rm -r {' '.join(str(self.home(name) / name) for name in names)}")

    def destroy_hosts(self, *names: str) -> None:
        self.kill(*names)
        self.run(f"rm -r {' '.join(f'hosts/{address(name)}' for name in names)}")

    def repeat(self, command: str) -> None:
        """Run a command until it succeeds. Each attempt starts an interpreter, so they are rare."""
        self.run(f"until {command}; do sleep 2; done")

    def await_health(self) -> None:
        self.call("health", "--wait", f"{WAIT_S}s")

    def await_down(self, *names: str) -> None:
        def are_down() -> bool:
            return {*names} <= {x.name for x in admin.status().nodes if x.state == "down"}

        with dynamo.admin.connect(self.url()) as admin:
            assert wait_until(are_down, WAIT_S, 0.5)

    def await_purge(self) -> None:
        connection = AdminConnection(self.url(), 10)
        with self.client() as kv:
            kv.wait_converged(timeout=WAIT_S)
        assert wait_until(lambda: not collect_survey(connection).tombstones()[0], WAIT_S, 1)

    def await_lag_known_in_us(self) -> None:
        """`dynamo status` shows the bound up to one poll before the other site has learned it."""
        connection = AdminConnection(self.url(), 10)

        def is_known() -> bool:
            replies = collect_survey(connection).replies
            known = {name: reply["lag"]["sites"] for name, reply in replies.items()}
            return all("us" in known.get(name, {}).get("default", ()) for name in US)

        assert wait_until(is_known, WAIT_S, 0.2)

    def write(self, changes: dict[str, Any], **options: Any) -> None:
        """Write the values, and delete the keys whose value is None."""
        with self.client(**options) as kv:
            for key, value in changes.items():
                context = kv.read(key).context
                if value is None:
                    kv.delete(key, context=context)
                else:
                    kv.put(key, value, context=context)
                self.expected[key] = [] if value is None else [value]

    def check_reads(self, **options: Any) -> None:
        with self.client(**options) as kv:
            assert {key: sorted(kv.read(key).siblings) for key in self.expected} == self.expected
            assert kv.bucket("other").counter("visits").value == 7
            assert 0 < kv.ttl("expiring") <= 3600

    def verify(self, *names: str) -> None:
        """Check every key in each node's own store, before reads can repair it, and by reading."""
        hints = ", with no pending hints." if len(names) <= 3 else ""
        healthy = f"HEALTHY: all {len(names)} nodes are up{hints}"
        assert is_shown(healthy, self.run("dynamo health --wait 60s"))
        with self.client() as kv:
            kv.wait_converged(timeout=WAIT_S)
        self.run("rm -rf check")
        self.call("backup", str(self.folder / "check"))
        assert sorted(path.name for path in (self.folder / "check").iterdir()) == [*names]
        live = {key: siblings for key, siblings in self.expected.items() if siblings}
        for name in names:
            with (self.folder / "rows.jsonl").open("w") as file, redirect_stdout(file):
                assert main(["salvage", str(self.folder / "check" / name)]) == 0
            rows = map(json.loads, (self.folder / "rows.jsonl").read_text().splitlines())
            stored = {x["key"]: sorted(x["siblings"]) for x in rows if x["bucket"] == "default"}
            assert stored == live, name
        self.check_reads(r="all")
        self.write({"key59": f"written after recovery {self.expected['key59']}"}, w="all")

    def await_return(self, name: str) -> None:
        """Wait until a removed node has compared its keys."""
        connection = AdminConnection(self.url(), 10)

        def has_compared() -> bool:
            node = collect_survey(connection).returned.get(name)
            return node is not None and node["state"] == "compared"

        assert wait_until(has_compared, WAIT_S, 0.5)

    def follow_return(self, name: str = "n3", first: int = 1, has_keys: bool = True) -> None:
        """Restore the one key that a removed node offers, with the steps of both pages."""

        def review_and_restore() -> None:
            self.await_return(name)
            changes = {"--node n2 --purge": f"--node {name} --restore"}
            reader = Reader(self, changes=changes, page=BACKUPS)
            if not has_keys:
                reader.follow(QUARANTINE, last=1)
                return
            offered = f"DEGRADED: {name} has quarantined 1 key that may have been deleted: it was "
            offered += "removed, and the ring lacks its last writes to them;"
            assert is_shown(offered, self.run("dynamo status"))
            assert is_shown(f"{name}: 1 key restored.", reader.follow(QUARANTINE))

        before = {"review and restore": review_and_restore}
        Reader(self, shift=int(name[1:]) - 3, before=before).follow(RETURN, first)


@pytest.fixture
def ring(tmp_path: Path) -> Iterator[Deployment]:
    deployment = Deployment(tmp_path)
    yield deployment
    deployment.close()


def in_place(names: str = "n3") -> dict[str, str]:
    """The changes with which the page rebuilds nodes at their addresses."""
    files = " ".join(f"prod/{name}.toml" for name in names.split(","))
    return {"n3 --hosts 10.0.0.4": names, "start prod/n3.toml": f"start {files}"}


def lose_every_machine(ring: Deployment, *names: str) -> None:
    ring.run("dynamo backup saved --fetch")
    backed_up = ring.expected | {"after the backup": []}
    ring.write({"key4": None, "after the backup": 1})
    ring.expected = backed_up
    ring.destroy_hosts(*names)


AT_SAME_ADDRESSES = {"dynamo://10.0.0.4:7001,10.0.0.5:7001,10.0.0.6:7001": FIRST_URL}
