"""The ledger and the catalog with real processes, for what one process cannot run.

That is authentication through rotations of the secret, commands that are killed, and writes and
ring changes that are truly concurrent with a backup.
"""

from __future__ import annotations

import os
import random
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import chdir, suppress
from functools import partial
from pathlib import Path

import pytest
from msgspec import msgpack

import dynamo
from dynamo.admin.progress import wait_until
from dynamo.core.cluster.ring import full_key
from tests.operations.backups.catalog import (
    AVAILABLE,
    COMPLETE,
    USABLE,
    Catalog,
    Result,
    parts_of,
    require,
    run_command,
    saved_contents,
)
from tests.operations.backups.ledger import Contents, Ledger, number_of
from tests.support.plugins.engines import ENGINES
from tests.support.plugins.ports import port_ranges
from tests.support.repetitions import slow_after
from tests.support.rings.processes.secure import SecureProcessRing
from tests.support.rings.processes.secure import ring as ring

pytestmark = [pytest.mark.net, pytest.mark.timeout(600), pytest.mark.heavy]

KEYS = [b"k%d" % number for number in range(20)]
VALUE_BYTES = 5_000
SECRET = "ring/cluster.secret"


def read_all(**options: str) -> Contents:
    with dynamo.connect(timeout=20, r="all", **options) as kv:
        return {key: [*map(number_of, kv.read(key).siblings)] for key in KEYS}


def read_saved(directory: Path) -> Contents:
    saved = saved_contents(directory, lambda payload: msgpack.decode(payload[1:]))
    return {key: saved.get(full_key(b"default", key), []) for key in KEYS}


class ProcessScenario:
    """One seed on a ring with authentication. Timing makes each run differ."""

    def __init__(self, nodes: SecureProcessRing, seed: int) -> None:
        self.nodes, self.ledger = nodes, Ledger()
        self.catalog = Catalog(self._restore_as_clone, read_saved)
        self.rng = random.Random(f"backups/processes/{seed}")

    @property
    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def command(self, *words: object) -> Result:
        return run_command(*words)

    def must(self, *words: object) -> Result:
        result = self.command(*words)
        require(not result.code, USABLE, f"{words}: {result}")
        return result

    def write(self, count: int = 8) -> None:
        with dynamo.connect(timeout=20) as kv:
            for key in self.rng.sample(KEYS, count):
                with suppress(dynamo.QuorumTimeout, dynamo.QuorumUnavailable):
                    entry = kv.read(key)
                    is_delete = bool(entry.siblings) and self.rng.random() < 0.3
                    write = self.ledger.begin(key, is_delete, map(number_of, entry.siblings), 0)
                    options = {"context": entry.context, "w": self.rng.choice((1, 2))}
                    if is_delete:
                        kv.delete(key, **options)
                    else:
                        kv.put(key, b"%d %b" % (write.number, os.urandom(VALUE_BYTES)), **options)
                    self.ledger.acknowledge(write)

    def rotate_secret(self) -> None:
        for verb, *options in (("install",), ("use", "--yes"), ("retire",)):
            self.must("secret", verb, SECRET, *options)

    def stage_join(self) -> None:
        self.must("config", "init", "--join", "ring/n1.toml")
        self.must("keys", "admit", "ring/n4.key")
        self.nodes.start("n4")
        self.must("cluster", "join", "n4")

    def commit(self) -> None:
        self.must("cluster", "commit", "--yes")

    def miss_writes(self) -> None:
        """Leave hints for a node that has just returned."""
        self.nodes.kill(name := self.rng.choice(sorted(self.nodes.processes)))
        self.write()
        self.nodes.start(name)
        self.must("health", "--wait", "60s")

    def back_up(self, name: str, meanwhile: Callable[[], None], is_killed: bool = False) -> Result:
        """Run the command as a process, and call `meanwhile` once it has reached the ring."""
        directory = Path("saved", name).absolute()
        words = ["backup", str(directory), "--fetch", "--keep", "1", "--json"]
        awaited = f"{name}/{self.rng.choice(('*.part/data/*', 'n?'))}" if is_killed else name

        def run() -> Result:
            pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
            with subprocess.Popen([sys.executable, "-m", "dynamo", *words], **pipes) as process:

                def has_begun() -> bool:
                    return any(directory.parent.glob(awaited)) or process.poll() is not None

                assert wait_until(has_begun, 120, 0.005)
                if is_killed:
                    process.kill()
                meanwhile()
                out, err = process.communicate()
            return Result(process.returncode, out, err)

        return self.catalog.back_up(self, self.ledger, directory, run, keep=1)

    def _restore_as_clone(self, directory: Path, ledger: Ledger) -> tuple[Contents, int]:
        parts, clone = parts_of(directory), SecureProcessRing()
        client, peer = port_ranges(len(parts))
        ports = "--client-port", client, "--peer-port", peer
        Path("clone").mkdir()
        with chdir("clone"):
            url = self.must("config", "init", "ring", "--nodes", len(parts), "--secure", *ports)
            try:
                self._restore(clone, parts)
                self.must("health", "--wait", "60s", "--url", url.json["url"])
                contents = read_all(url=url.json["url"])
            finally:
                clone.kill(*clone.processes)
        shutil.rmtree("clone")
        return contents, self.wall_ms

    def _restore(self, nodes: SecureProcessRing, parts: list[Path]) -> None:
        """Restore and start new machines, given the operator's current files."""
        for part in parts:
            machine = Path(part.name)
            shutil.rmtree(machine, ignore_errors=True)
            machine.mkdir()
            for file in (f"{part.name}.toml", f"{part.name}.key", "cluster.secret"):
                shutil.copy2(Path("ring", file), machine)
            self.must("restore", part, "-c", machine / f"{part.name}.toml")
        nodes.start(*(part.name for part in parts))

    def lose_every_machine(self) -> None:
        """Restore the last backup in place, and read it with the current access key."""
        backup = self.catalog.good[-1]
        self.nodes.kill(*self.nodes.processes)
        self._restore(self.nodes, parts_of(backup.directory))
        self.must("health", "--wait", "60s")
        differences = self.ledger.compare(backup.attempt.promise, read_all(), self.wall_ms)
        require(not any(differences), COMPLETE, differences)


@pytest.mark.parametrize("seed", slow_after(1, range(5)))
@pytest.mark.parametrize("engine", ENGINES)
def test_backups_survive_kills_and_rotations(
    ring: SecureProcessRing, monkeypatch: pytest.MonkeyPatch, engine: str, seed: int
) -> None:
    monkeypatch.setenv("DYNAMO_NODE_ENGINE", engine)
    scenario = ProcessScenario(ring, seed)
    ring.start("n1", "n2", "n3")
    ring.await_health()
    scenario.write(len(KEYS))
    scenario.stage_join()
    scenario.back_up("first", scenario.commit)
    scenario.catalog.unsteady.add(Path("saved/second").absolute())  # a node may have restarted
    scenario.must("tasks", "--wait")

    scenario.rng.choice((scenario.write, scenario.miss_writes))()
    scenario.back_up("second", scenario.write, is_killed=True)
    if Path("saved/second").absolute() in scenario.catalog.unfinished:
        result = scenario.back_up("second", partial(scenario.write, len(KEYS)))
        require(not result.code, AVAILABLE, result)

    scenario.rotate_secret()
    scenario.lose_every_machine()
    assert scenario.catalog.damage(scenario, scenario.rng, Path("spare"))
