"""The page on restarts and upgrades is followed on real nodes, from the previous release and back.

The hosts and pip are stand-ins. `tests/system/test_systemd_hosts.py` uses real ones.
"""

from __future__ import annotations

import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

import dynamo
from tests.support import ROOT
from tests.support.builds.releases import PREVIOUS, RELEASES, code_of
from tests.support.docs.pages import THREE_HOSTS, commands, shell_environment, three_hosts
from tests.support.docs.procedures import Terminal, section
from tests.support.docs.upgrade_runbook import (
    CURRENT,
    FULL_STOP,
    PAGE,
    PLACE_WHEELS,
    UNSUPPORTED,
    check_refusals,
    check_release,
    follow_the_page,
    inline_commands,
    shown_commands,
)
from tests.support.hosts.stand_in_hosts import on_loopback
from tests.support.hosts.stand_in_pip import (
    install_pip,
    start_with_release,
    write_program,
    write_wheel,
)

pytestmark = pytest.mark.thorough

BREAKING_PIP = """#!/bin/sh -e
"$0.real" "$@"
case "$*" in *-{release}-*--force-reinstall) echo '{broken}' > "$HOST/installed" ;; esac
"""


class Workstation(Terminal):
    """The three-host ring with one release, and the values that it should have."""

    def __init__(self, folder: Path, release: str) -> None:
        environment = shell_environment(folder / "bin", None)
        write_wheel(folder, PREVIOUS, code_of(RELEASES[PREVIOUS]))
        write_wheel(folder, CURRENT, ROOT)
        install_pip(folder, [f"10.0.0.{number}" for number in (1, 2, 3)])
        start_with_release(folder, ROOT if release == CURRENT else code_of(RELEASES[release]))
        super().__init__(folder, ["bash"], environment | {"DYNAMO_CLUSTER_PARTITIONS": "8"})
        self.expected: dict[str, int | None] = {}

    def run(self, command: str, code: int = 0) -> str:
        return super().run(on_loopback(command, self.folder), code)

    def deploy(self) -> None:
        for block in three_hosts():
            self.run(block.text.rstrip("\n"))

    def process_ids(self) -> dict[str, str]:
        return {unit.stem: unit.read_text() for unit in self.folder.glob("hosts/*/*.unit")}

    def break_next_start(self, number: int) -> None:
        broken, pip = self.folder / "broken", self._pip(number)
        broken.mkdir()
        (broken / "dynamo.py").write_text("raise ImportError")
        pip.rename(f"{pip}.real")
        write_program(pip, BREAKING_PIP.format(release=CURRENT, broken=broken))

    def repair_host(self, number: int) -> None:
        Path(f"{self._pip(number)}.real").rename(self._pip(number))

    def _pip(self, number: int) -> Path:
        return self.folder / f"hosts/10.0.0.{number}/opt/dynamo/bin/pip"

    def write(self) -> None:
        count = len(self.expected)
        changes: dict[str, int | None] = {f"key{count + number}": count for number in range(10)}
        changes |= dict.fromkeys([*self.expected][::3], count)
        changes |= dict.fromkeys([*self.expected][::7])
        with self._client() as kv:
            for key, value in changes.items():
                context = kv.read(key).context
                if value is None:
                    kv.delete(key, context=context)
                else:
                    kv.put(key, value, context=context)
        self.expected |= changes

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Overwrite some keys meanwhile. No call may fail, and no write may be lost."""
        stop, written = threading.Event(), {}

        def write(kv: dynamo.Client) -> None:
            number = 0
            while not stop.wait(0.05):
                key, number = f"busy{number % 50}", number + 1
                read = kv.read(key)
                assert read.siblings == ([written[key]] if key in written else [])
                kv.put(key, number, context=read.context)
                written[key] = number

        with self._client() as kv, ThreadPoolExecutor() as pool:
            writer = pool.submit(write, kv)
            try:
                yield
            finally:
                stop.set()
            writer.result()
        assert max(written.values()) > 100
        self.expected |= written

    def verify(self) -> None:
        with self._client() as kv:
            stored = {key: kv.read(key, r="all").siblings for key in self.expected}
        assert stored == {key: [] if x is None else [x] for key, x in self.expected.items()}

    def _client(self) -> dynamo.Client:
        url, key = self.run("echo $DYNAMO_URL $DYNAMO_KEY").split()
        return dynamo.connect(f"{url}?key={self.folder / key}", timeout=30, wait=120)


@pytest.mark.heavy
@pytest.mark.net
@pytest.mark.timeout(900)
def test_a_failed_step_an_upgrade_and_a_downgrade_lose_nothing(tmp_path: Path) -> None:
    with closing(Workstation(tmp_path, PREVIOUS)) as workstation:
        workstation.deploy()
        with workstation.writing():
            follow_the_page(workstation)
        workstation.verify()


@pytest.mark.heavy
@pytest.mark.net
@pytest.mark.timeout(900)
def test_an_older_ring_is_refused_and_then_upgraded_with_a_full_stop(tmp_path: Path) -> None:
    stop, _, start = commands(section(PAGE, FULL_STOP))
    with closing(Workstation(tmp_path, UNSUPPORTED)) as workstation:
        old = f"PYTHONPATH={code_of(RELEASES[UNSUPPORTED])} {sys.executable} -P -m dynamo"
        *setup, connect = (block.text.rstrip("\n") for block in three_hosts())
        workstation.run("\n".join([*setup, connect.replace("dynamo health", f"{old} health")]))
        workstation.run(f"{old} put 7 tea --bucket carts; {PLACE_WHEELS}")

        def host_state() -> object:
            places = ("hosts/*/*", "hosts/*/opt/**", "hosts/*/var/lib/*")
            return {path for x in places for path in tmp_path.glob(x)}, workstation.process_ids()

        before = host_state()
        check_refusals(workstation)
        assert host_state() == before

        workstation.run(stop.text.rstrip("\n"))
        install = "/opt/dynamo/bin/pip install new-wheel/*.whl"
        workstation.run(f"for i in 1 2 3; do ssh root@10.0.0.$i '{install}'; done")
        workstation.run(start.text.rstrip("\n"))
        workstation.write()
        check_release(workstation, CURRENT)
        assert workstation.run("dynamo get 7 --bucket carts").strip() == "tea"


@pytest.mark.heavy
@pytest.mark.net
@pytest.mark.timeout(900)
def test_restarting_a_node_and_stopping_the_ring_lose_nothing(tmp_path: Path) -> None:
    (restart,), (stop,) = shown_commands("Restart a node"), shown_commands("Stop a ring")
    before_reboot, after_reboot = inline_commands(PAGE, "Restart a node")
    (after_start,) = inline_commands(PAGE, "Stop a ring")
    with closing(Workstation(tmp_path, CURRENT)) as workstation:
        workstation.deploy()
        workstation.write()
        earlier = workstation.process_ids()
        workstation.run(restart)
        assert [name for name, _ in workstation.process_ids().items() - earlier.items()] == ["n2"]

        workstation.run(before_reboot)
        workstation.run("ssh root@10.0.0.2 systemctl stop dynamo@n2")
        workstation.write()
        workstation.run("ssh root@10.0.0.2 systemctl start dynamo@n2")
        workstation.run(after_reboot)
        workstation.verify()

        workstation.run(stop)
        workstation.run("dynamo health", code=3)
        workstation.run(stop.replace("stop", "start"))
        workstation.run(after_start)
        workstation.verify()


def test_the_installation_names_the_wheel_with_the_metrics_extra(tmp_path: Path) -> None:
    (install,) = commands(section(THREE_HOSTS, "1. Install"))
    (argument,) = (x.partition("pip install")[2] for x in install.text.splitlines() if "pip" in x)
    wheel = write_wheel(tmp_path, CURRENT, ROOT)
    expanded = subprocess.check_output(["sh", "-c", f"echo {argument}"], cwd=tmp_path, text=True)
    assert expanded == f"./{wheel}[metrics]\n"
