"""The faults. Each class starts and ends one kind of fault on real processes.

A fault picks its targets when it begins, using its own random generator. Only one disk loses data
at a time, and only just after all replicas have converged. Every later write is then on at least
one intact disk, which is all that W = 2 guarantees.
"""

from __future__ import annotations

import errno
import os
import random
import shutil
import time
from contextlib import suppress
from itertools import combinations
from pathlib import Path
from typing import ClassVar

import dynamo
from dynamo.storage.engines import SQLITE, engine_of
from tests.nemesis.history import Loss, now_us
from tests.nemesis.machines import NemesisProcessRing

CONVERGED_S = 1.0  # time per attempt to see replicas converge before a disk loses data
PAGE = 4_096
YEAR_NS = 365 * 86_400 * 10**9


class Impossible(Exception):
    """The fault cannot start now. The message gives the reason."""


class NotYet(Impossible):
    """The fault can start once other faults have ended."""


class Fault:
    """One occurrence of a fault."""

    kind: ClassVar[str] = ""  # its category in the totals
    lasts_s: ClassVar[tuple[float, float]] = (0.5, 5.0)
    every_s: ClassVar[float] = 4.0  # on average
    shim: ClassVar[bool] = False  # whether it needs the preloaded shim

    def __init__(
        self, machines: NemesisProcessRing, losses: list[Loss], rng: random.Random
    ) -> None:
        self.machines = machines
        self.losses = losses
        self.rng = rng
        self.name = ""  # the target node

    def begin(self) -> str:
        """Start the fault and return a description. Raises Impossible."""
        raise AssertionError("subclasses must implement begin()")

    def end(self) -> None:
        """Undo the fault. The caller restarts nodes that are down."""

    def holds(self, name: str) -> bool:
        """Return whether a node that is down must stay down while this fault lasts."""
        return name == self.name

    def choose(self) -> str:
        """Choose a running node as the target."""
        up = self.machines.up
        if not up:
            raise Impossible("no node is up")
        self.name = self.rng.choice(up)
        return self.name


# --- processes ------------------------------------------------------------------------------------


class Kill(Fault):
    """kill -9 one node, and restart it after a while"""

    kind = "kills"

    def begin(self) -> str:
        self.machines.kill(self.choose())
        return f"kill -9 {self.name}"


class Crash(Fault):
    """kill -9 all nodes at once"""

    kind = "kills"
    lasts_s = (0.1, 1.0)
    every_s = 12.0

    def begin(self) -> str:
        for name in self.machines.nodes:
            self.machines.kill(name)
        return "kill -9 all"

    def holds(self, name: str) -> bool:
        return True


class Restart(Fault):
    """stop a node gracefully, and restart it"""

    kind = "restarts"

    def begin(self) -> str:
        self.machines.stop(self.choose())
        return f"stop {self.name}"


class Pause(Fault):
    """pause one node with SIGSTOP, for up to 8 seconds"""

    kind = "pauses"
    lasts_s = (0.2, 8.0)

    def begin(self) -> str:
        self.machines.pause(self.choose())
        return f"pause {self.name}"

    def end(self) -> None:
        process = self.machines.process(self.name)
        if process.paused:
            process.resume()


class Freeze(Pause):
    """suspend a virtual machine, which leaves its clocks permanently behind"""

    shim = True

    def begin(self) -> str:
        super().begin()
        self._since_s = time.monotonic()
        return f"freeze {self.name}"

    def end(self) -> None:
        machines = self.machines
        if machines.process(self.name).paused:
            stood_s = time.monotonic() - self._since_s
            machines.frozen_s[self.name] = machines.frozen_s.get(self.name, 0.0) + stood_s
            machines.shim(self.name)
        super().end()


# --- links ----------------------------------------------------------------------------------------


class Partition(Fault):
    """partition nodes and clients: two sides, a ring of majorities, or a bridge"""

    kind = "partitions"
    lasts_s = (1.0, 10.0)

    def begin(self) -> str:
        names = self.rng.sample(self.machines.nodes, len(self.machines.nodes))
        shape = self.rng.choice(("one", "halves", "bridge", "ring"))
        pairs = cut(names, shape)
        # Also cut off from the first client process.
        away = names[: self.rng.choice((0, 0, len(names) // 2))]
        ways = [self.machines.way(a, b) for pair in pairs for a, b in (pair, pair[::-1])]
        ways += [self.machines.from_clients(name)[0] for name in away]
        self.machines.impair(self, ways, there=False, back=False)
        return f"partition, {shape}: cut the links {', '.join(map('-'.join, pairs))}"

    def end(self) -> None:
        self.machines.remove_impairments(self)


def cut(names: list[str], shape: str) -> list[tuple[str, str]]:
    """Return the pairs of nodes that cannot reach each other."""
    half = len(names) // 2
    if shape == "one":
        return [(names[0], other) for other in names[1:]]
    if shape == "ring":  # each node sees a different majority
        near = {(at, (at + 1) % len(names)) for at in range(len(names))}
        pairs = combinations(range(len(names)), 2)
        return [(names[a], names[b]) for a, b in pairs if not {(a, b), (b, a)} & near]
    rest = names[half + 1 :] if shape == "bridge" else names[half:]  # one node sees both sides
    return [(a, b) for a in names[:half] for b in rest]


class OneWay(Partition):
    """one-way partition: a node cannot receive, or cannot send"""

    def begin(self) -> str:
        name, deaf = self.choose(), self.rng.random() < 0.5
        others = [other for other in self.machines.nodes if other != name]
        ends = [(other, name) if deaf else (name, other) for other in others]
        self.machines.impair(self, [self.machines.way(a, b) for a, b in ends], there=False)
        return (
            f"{name} cannot receive from its peers" if deaf else f"{name} cannot send to its peers"
        )


class Slow(Partition):
    """add latency to a node's links, or limit their bandwidth"""

    kind = "link faults"

    def begin(self) -> str:
        delay_ms = self.rng.choice((0, 30, 150, 400))
        rate = self.rng.choice((20_000, 200_000)) if not delay_ms else 0
        ways = self.machines.around(self.choose())
        self.machines.impair(self, ways, delay_ms=delay_ms, bytes_per_s=rate)
        return f"links of {self.name}: " + (f"{delay_ms} ms" if delay_ms else f"{rate} bytes/s")


class CorruptTraffic(Partition):
    """occasionally flip a bit in the traffic between nodes"""

    kind = "link faults"

    def begin(self) -> str:
        names = self.machines.nodes
        ways = [self.machines.way(a, b) for a in names for b in names if a != b]
        self.machines.impair(self, ways, flips=0.01)
        return "flip a bit in 1% of the chunks sent between nodes"


class BreakConnections(Fault):
    """reset connections, or leave them half-open"""

    kind = "link faults"
    every_s = 1.0
    verbs: ClassVar[tuple[str, ...]] = ("break", "half_close")

    def begin(self) -> str:
        verb = self.rng.choice(self.verbs)
        ways = self.machines.around(self.choose())
        self.machines.spoil(verb, self.rng.sample(ways, self.rng.randint(1, len(ways))))
        return f"{verb} connections of {self.name}"


class Replay(BreakConnections):
    """replay the start of an earlier connection, including its handshake"""

    verbs = ("replay",)


# --- clocks and disks -----------------------------------------------------------------------------


class Clock(Fault):
    """move a node's wall clock by up to ten years, and back"""

    kind = "clock jumps"
    shim = True

    def begin(self) -> str:
        size_ns = self.rng.choice((10**8, 10**10, 3_600 * 10**9, YEAR_NS, 10 * YEAR_NS))
        jump_ns = self.rng.choice((1, -1)) * int(size_ns * self.rng.uniform(0.5, 1.0))
        self.machines.shim(self.choose(), clock_ns=jump_ns)
        return f"the clock of {self.name} jumps by {jump_ns / 1e9:,.1f} s"

    def end(self) -> None:
        self.machines.shim(self.name)


class Sync(Clock):
    """fail fsync on one node, which must exit and is then restarted"""

    kind = "disk faults"
    lasts_s = (0.5, 3.0)

    def begin(self) -> str:
        self.machines.let_fail(self.choose())
        self.machines.shim(self.name, sync_errno=errno.EIO)
        return f"fsync fails on {self.name}"

    def end(self) -> None:
        super().end()
        self.machines.let_fail(self.name)


class Stall(Clock):
    """delay each fsync of a node by up to a second"""

    kind = "disk faults"

    def begin(self) -> str:
        sync_ms = self.rng.choice((20, 100, 300, 1_000))
        self.machines.shim(self.choose(), sync_ms=sync_ms)
        return f"fsync takes {sync_ms} ms longer on {self.name}"


class Full(Sync):
    """make a node's disk nearly or completely full"""

    lasts_s = (1.0, 6.0)

    def begin(self) -> str:
        free = self.rng.choice((1 << 20, 1 << 20, 0))
        self.machines.let_fail(self.choose())
        self.machines.shim(self.name, free_bytes=free)
        return f"{free:,} bytes are free on {self.name}"


class Wipe(Fault):
    """wipe the disk of one node at a time"""

    kind = "disk faults"
    lasts_s = (0.1, 2.0)
    every_s = 10.0

    def begin(self) -> str:
        await_equal(self.machines)
        self.machines.kill(self.choose())
        self.spoil(self.machines.data(self.name))
        self.losses.append(Loss(self.name, now_us()))
        return f"{type(self).__name__.lower()} the disk of {self.name}"

    def spoil(self, data: Path) -> None:
        """Destroy the data that the store is to lose."""
        self.machines.wipe(self.name)


class Rot(Wipe):
    """corrupt a file of a stopped node: flip a bit, zero a page or truncate it"""

    def spoil(self, data: Path) -> None:
        self.machines.mark_corrupt(self.name)
        damage(data, self.rng)


class ZeroPages(Wipe):
    """zero pages in the tables, logs and manifests of a running or stopped node"""

    lasts_s = (0.5, 4.0)

    def begin(self) -> str:
        await_equal(self.machines)
        self._runs = self.rng.random() < 0.6
        if self._runs:
            self.choose()
        else:
            self.machines.kill(self.choose())
        self.machines.mark_corrupt(self.name)
        files = [
            blank(self.machines.data(self.name), self.rng) for _ in range(self.rng.randint(1, 3))
        ]
        self.losses.append(Loss(self.name, now_us()))
        return f"zero pages of {', '.join(files)} on {self.name}"

    def holds(self, name: str) -> bool:
        return not self._runs and name == self.name

    def end(self) -> None:
        """Kill the node, because its caches hide the corruption."""
        if self._runs and self.machines.process(self.name).running:
            self.machines.kill(self.name)


class FlipBits(Fault):
    """flip single bits in the tables, logs and manifests of RocksDB nodes; no data is lost"""

    kind = "disk faults"
    every_s = 3.0

    def begin(self) -> str:
        hit = []
        for name in self.machines.nodes:
            if engine_of(self.machines.data(name)) == SQLITE:
                continue  # it detects a flipped bit, but cannot correct it
            files = rows_of(self.machines.data(name))
            files = [file for file in files if (name, file.name) not in self.machines.flipped]
            if files:  # one per file: two flips in a block cannot be corrected
                chosen = self.rng.choice(files)
                self.machines.flipped.add((name, chosen.name))
                flip(chosen, self.rng)
                hit.append(f"{name}/{chosen.name}")
        if not hit:
            raise Impossible("every file already has a flipped bit")
        return f"flip a bit in each of {', '.join(hit)}"


class Rewind(Wipe):
    """roll a node's disk back to a copy taken while it was running"""

    every_s = 6.0

    def begin(self) -> str:
        words = super().begin() if self.machines.copies else "back up every disk"
        self.machines.copy_disks()
        return words

    def choose(self) -> str:
        copied = [name for name in self.machines.up if name in self.machines.copies]
        if not copied:
            raise Impossible("no running node has a backup")
        self.name = self.rng.choice(copied)
        return self.name

    def spoil(self, data: Path) -> None:
        super().spoil(data)
        shutil.copytree(self.machines.copies[self.name], data)


class Canary(Wipe):
    """wipe three disks at once, which exceeds the guarantees: the run must fail"""

    def begin(self) -> str:
        await_equal(self.machines)
        lost = self.rng.sample(self.machines.up, 3)
        for name in lost:
            self.machines.kill(name)
            self.machines.wipe(name)
        return f"wipe the disks of {', '.join(lost)}"


ROW_SUFFIXES = (".sst", ".log", ".sqlite", ".sqlite-wal")


def damage(data: Path, rng: random.Random) -> None:
    """Flip a bit, zero a page or truncate the end of one table or log."""
    files = [path for path in sorted(data.iterdir()) if path.suffix in ROW_SUFFIXES]
    chosen = rng.choice([path for path in files if path.stat().st_size] or files)
    content = bytearray(chosen.read_bytes())
    at = rng.randrange(max(1, len(content)))
    how = rng.choice(("bit", "page", "end"))
    if how == "end" or not content:
        del content[at:]
    elif how == "page":
        content[at : at + 4096] = bytes(len(content[at : at + 4096]))
    else:
        content[at] ^= 1 << rng.randrange(8)
    chosen.write_bytes(content)


def rows_of(data: Path) -> list[Path]:
    """Return the non-empty tables, logs and manifests of a store."""
    files, is_sqlite = [], engine_of(data) == SQLITE
    for file in sorted(data.glob("*")):
        with suppress(FileNotFoundError):  # a running node may delete the file
            if (file.name.startswith("MANIFEST-") and not is_sqlite) or file.suffix in ROW_SUFFIXES:
                files += [file] * (file.stat().st_size > 0)
    return files


def flip(file: Path, rng: random.Random) -> None:
    """Flip one bit of a file that may be in use."""
    with suppress(FileNotFoundError), file.open("r+b", buffering=0) as opened:
        at = rng.randrange(file.stat().st_size)
        byte = os.pread(opened.fileno(), 1, at)[0]
        os.pwrite(opened.fileno(), bytes([byte ^ 1 << rng.randrange(8)]), at)


def blank(data: Path, rng: random.Random) -> str:
    """Zero one page of a file that may be in use. Return the file's name."""
    file = rng.choice(rows_of(data))
    with suppress(FileNotFoundError), file.open("r+b", buffering=0) as opened:
        size = file.stat().st_size
        at = rng.randrange(size) // PAGE * PAGE
        os.pwrite(opened.fileno(), bytes(min(PAGE, size - at)), at)
    return file.name


def await_equal(machines: NemesisProcessRing) -> None:
    """Return if all replicas are equal and synced, and no change is pending. Raises NotYet.

    Otherwise a disk could be lost before a rolled-back one has caught up. That loses two of three
    replicas, which is more than W = 2 survives.
    """
    if len(machines.up) < len(machines.nodes):
        raise NotYet("a node is down")
    if unread := machines.continue_scrub():
        raise NotYet(f"{unread[0]} has not finished a scrub since its disk was corrupted")
    if changes := machines.unfinished():
        raise NotYet(changes[0])
    try:
        machines.wait_converged(CONVERGED_S)
    except dynamo.DynamoError as error:
        raise NotYet(str(error)) from None
    if behind := machines.catching_up():
        raise NotYet(f"{behind[0]} is still catching up")
