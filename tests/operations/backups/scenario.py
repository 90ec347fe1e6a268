"""Draws the events and the backups of one seed."""

from __future__ import annotations

import random
import shutil
from collections.abc import Callable
from functools import partial
from itertools import count
from pathlib import Path

import pytest

from dynamo.core.base import messages as m
from dynamo.core.base import reports
from dynamo.server.snapshots import writing
from tests.operations.backups import drill, seams
from tests.operations.backups.catalog import (
    AVAILABLE,
    ONE_RUN,
    USABLE,
    Catalog,
    Result,
    require,
    saved_contents,
)
from tests.operations.backups.damage import damage_in_place
from tests.operations.backups.events import RingEvents
from tests.operations.backups.ledger import Contents, Ledger
from tests.operations.backups.neighbours import Neighbours, tables_of
from tests.operations.backups.ring import WORKSTATION
from tests.operations.backups.volume import Volume

ROUNDS = 4  # of a few events and a backup
# How likely something happens before a request of `dynamo backup`, and how often at most.
BEFORE_SNAPSHOT, BEFORE_OTHER, DISTURBANCES_MAX = 0.35, 0.03, 3
# The shares of backups that follow damage, are interrupted, or race with data that moves.
DAMAGE_SHARE, INTERRUPTED_SHARE, RACE_SHARE = 0.3, 0.25, 0.3
CLOCK_ERRORS_MS = (-7_200_000, 7_200_000, 7_200_000)  # more than the longest TTL
RACE_MS = 2_000  # enough to move partitions, or to deliver hints and purge tombstones

Event = Callable[[], object]


class Scenario(RingEvents):
    """One seed. It adds the events that run commands and check their claims."""

    def __init__(
        self, seed: int, engine: str, folder: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        rng = random.Random(f"backups/{seed}")
        super().__init__(rng, engine, folder, Catalog(self._restore_and_read, self._read_saved))
        self._volume = Volume(folder / "fetched", monkeypatch)
        self._attempted_ms: dict[Path, int] = {}
        self._numbers = count(1)

    def run(self) -> None:
        between = {
            self.write: 2,
            self.wait: 1,
            self.join: 2,
            self.leave: 2,
            self.remove: 2,
            self.change_replicas: 2,
            self.add_site: 1,
            self.rotate_secret: 2,
            self.stop_node: 1,
            self.cut_off_replicas: 3,
            self.heal: 2,
            self.lose_disk: 1,
            self.restore_node: 1,
            self.damage_backup: 3,
            self.recreate_ring: 1,
        }
        for _ in range(ROUNDS):
            self.write()
            self._draw(between, self._rng.randint(1, 2))
            if self._rng.random() < DAMAGE_SHARE:  # last, so that the backup often meets it
                self._draw({self.damage_store: 3, self.lose_keys: 2}, 1)
            self.back_up()
            if self._rng.random() < 0.6:
                self._recover()
        self._recover()
        self.back_up(is_calm=True)
        self._draw({self.damage_shared_table: 2, self.wrong_clock: 2, self.outage: 3}, 2)
        self._draw({self.damage_backup: 1}, 1)

    def _draw(self, weights: dict[Event, int], events: int, when: str = "") -> None:
        for event in self._rng.choices(list(weights), list(weights.values()), k=events):
            if details := event():
                self.catalog.counts[event.__name__.replace("_", " ") + when] += 1
                self._note(f"{event.__name__}{when}: {details}")

    # --- backups ----------------------------------------------------------------------------------

    def back_up(self, is_calm: bool = False) -> None:
        """Run `dynamo backup`, and sometimes repeat it after a failure."""
        rng, fetched = self._rng, self._folder / "fetched"
        is_fetch = is_calm or rng.random() < 0.8
        directory = (fetched if is_fetch else self._folder / "local") / f"b{next(self._numbers)}"
        if not is_calm and rng.random() < 0.2:
            directory = rng.choice([directory, *sorted(directory.parent.glob("b*"))])
        keep = rng.choice((0, 1, 1, 2)) if is_fetch else 0
        options = [*["--fetch"] * is_fetch, *["--keep", keep] * bool(keep)]
        for attempt in range(2):
            is_sound = is_calm and not self._has_damaged_store() and self.ring.settle()
            result = self._attempt(directory, options, keep, is_calm)
            require(not is_sound or not result.code, AVAILABLE, result)
            if directory not in self.catalog.unfinished or attempt or rng.random() < 0.3:
                return
            self._draw(self._concurrent_events(), rng.randint(0, 2), " before a repeated backup")
            self.heal()

    def _concurrent_events(self) -> dict[Event, int]:
        return {
            self.write: 4,
            self.wait: 3,
            self.heal: 4,
            self.join: 2,
            self.leave: 4,
            self.change_replicas: 2,
            self.rotate_secret: 1,
            self.restart_node: 1,
        }

    def _attempt(self, directory: Path, options: list[object], keep: int, is_calm: bool) -> Result:
        ring, rng = self.ring, self._rng
        left = 0 if is_calm else rng.randint(0, DISTURBANCES_MAX)
        events, requests = self._concurrent_events() | {self.stop_node: 1}, count()
        is_interrupted = not is_calm and rng.random() < INTERRUPTED_SHARE
        last = rng.randrange(len(ring.machines) * (12 if options else 5)) if is_interrupted else -1

        race = self._prepare_race() if not is_calm and rng.random() < RACE_SHARE else None

        def disturb(name: str, request: m.Message) -> None:
            nonlocal left, race
            is_snapshot = type(request) is m.Backup and request.action in ("", reports.TAKE)
            if race and is_snapshot and name in ring.late:
                event, race = race, None
                self._draw({event: 1}, 1, " between snapshots")
            if left and rng.random() < (BEFORE_SNAPSHOT if is_snapshot else BEFORE_OTHER):
                left -= 1
                self._draw(events, rng.randint(1, 2), " during a backup")
            if next(requests) == last:
                raise KeyboardInterrupt

        def run() -> Result:
            calm, ring.before_request = ring.before_request, disturb
            self._note(f"backup {directory.name} {' '.join(map(str, options))}")
            was_at_rest, events_before = ring.is_at_rest(), len(self.story)
            result = ring.command("backup", directory, *options)
            if "--fetch" in options and (not was_at_rest or self.story[events_before:]):
                self.catalog.unsteady.add(directory)
            ring.before_request, ring.late = calm, set()
            self._note(str(result))
            if self._has_damaged_store():
                self._excuse_lost_writes()
            return result

        if self._has_damaged_store():
            self._excuse_lost_writes()
        checked = partial(self._check_neighbours, run, directory, options, keep)
        return self.catalog.back_up(ring, self._ledger, directory, checked, keep)

    def _check_neighbours(
        self, run: Callable[[], Result], directory: Path, options: list[object], keep: int
    ) -> Result:
        if "--fetch" not in options:
            return run()
        neighbours, refusals = Neighbours(directory, self.catalog.counts), self._volume.refusals
        self._attempted_ms[directory] = self.ring.now_ms
        result = run()
        lacked_space = self._volume.refusals > refusals
        self.catalog.counts["full destination"] += lacked_space
        neighbours.check_reuse(result, "--full" in options)
        neighbours.check_failed_runs(result, keep, lacked_space, self._attempted_ms.__getitem__)
        return result

    def _nightly(self, keep: int, *more: str) -> Result:
        """Fetch a backup into a new directory, without any disturbance."""
        directory = self._volume.folder / f"b{next(self._numbers)}"
        return self._attempt(directory, ["--fetch", "--keep", keep, *more], keep, is_calm=True)

    def _prepare_race(self) -> Event | None:
        """Return an event that moves data from the late nodes to those with earlier snapshots."""
        ring = self.ring

        def handover() -> object:
            is_committed = ring.commit([{"verb": "leave", "node": x} for x in sorted(ring.late)])
            ring.run(RACE_MS)
            return is_committed and sorted(ring.late)

        def handoff() -> object:
            absent = self.heal()
            ring.run(RACE_MS // 2)
            return absent

        if len(spare := self._spare_nodes()) > 1 and self._rng.random() < 0.7:
            ring.late = {*spare}
            return handover
        if ring.isolated or self.cut_off_replicas():
            self.write()
            ring.late = ring.machines.keys() - ring.isolated
            return handoff
        return None

    def _restore_and_read(self, directory: Path, ledger: Ledger) -> tuple[Contents, int]:
        way = self._rng.choice(drill.WAYS)
        self.catalog.counts[f"restored {way}"] += 1
        self._note(f"restore {directory.name} {way}")
        return drill.restore_and_read(self.ring, self._layout, directory, ledger.keys, way)

    def _read_saved(self, directory: Path) -> Contents:
        with seams.using(self.ring):
            return saved_contents(directory)

    # --- events with checks -----------------------------------------------------------------------

    def damage_backup(self) -> object:
        return self.catalog.damage(self.ring, self._rng, self._folder / "spare")

    def damage_shared_table(self) -> object:
        """Damage a table that two backups share, and take another backup."""
        if self._layout.engine != "rocksdb" or not self._recover():
            return None
        self._nightly(3, *self._rng.choice(((), (), ("--full",))))
        if not (tables := [x for x in self.catalog.good[-1:] for x in tables_of(x.directory)]):
            return None
        shared = [x for x in tables if x.path.stat().st_nlink > 1]
        damage_in_place(path := self._rng.choice(shared or tables).path, self._rng)
        result = self._nightly(self._rng.choice((1, 3)))
        require(not result.code, AVAILABLE, result)
        return path.relative_to(self._volume.folder)

    def wrong_clock(self) -> object:
        """Take backups while the clocks of one node and of the workstation are wrong."""
        ring, rng = self.ring, self._rng
        if not self._recover() or len(ring.serving) < 3 or len(self._sites()) != 1:
            return None
        name = rng.choice(ring.serving)
        ring.clock_errors_ms.update({x: rng.choice(CLOCK_ERRORS_MS) for x in (name, WORKSTATION)})
        self.wait()
        self.write()
        with pytest.MonkeyPatch.context() as monkeypatch:
            if rng.random() < 0.7:
                self._record_own_clocks(monkeypatch)
            result = self._nightly(rng.choice((1, 2)))
        require(not result.code, AVAILABLE, result)
        errors = dict(ring.clock_errors_ms)
        ring.clock_errors_ms.clear()
        self.wait()
        result = self._nightly(1)
        require(not result.code and "it is newer" not in result.out, AVAILABLE, result)
        return errors

    def _record_own_clocks(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Make the nodes write their own time into a backup, as releases before 0.8.0 do."""
        begin = writing.begin

        def with_own_clock(store, settings, file, order, contents, secret, ring_ms):
            error_ms = self.ring.clock_errors_ms[settings.name]
            self.catalog.clock_errors_ms[settings.name, order.run] = error_ms
            return begin(store, settings, file, order, contents, secret)

        monkeypatch.setattr(writing, "begin", with_own_clock)

    def outage(self) -> object:
        """Run the nightly job while a node is down, and afterwards, usually on a small volume."""
        rng, volume, keep = self._rng, self._volume, self._rng.choice((1, 2))
        if not self._recover() or (first := self._nightly(keep, "--full")).code:
            return None
        size = sum(note["bytes"] for note in first.json["nodes"])
        if not (name := self.stop_node()):
            return None
        room = round(size * rng.choice((0.5, 1.5, 1.5, 100)))
        volume.capacity = volume.used + room
        for _ in range(nights := rng.randint(2, 4)):
            self.write()
            require(self._nightly(keep, "--full").code, ONE_RUN, f"{name} is down")
        if self._recover():
            result = self._nightly(keep)
            if result.code:  # only if the backup would not fit even without the failed runs
                volume.capacity = None
                needed = self._nightly(keep, "--full").json["transferred_bytes"]
                require(needed > room * 0.9, AVAILABLE, result)
        volume.capacity = None
        return f"{name} for {nights} nights"

    def restore_node(self) -> object:
        """Back up one node, and use that backup after the node has lost its disk."""
        ring = self.ring
        if not self._sites() or not self._recover():
            return None
        name, directory = self._rng.choice(ring.serving), self._folder / "single"
        fetch = self._rng.choice(([], ["--fetch"]))
        result = ring.command("backup", directory, "--node", name, *fetch)
        require(not result.code, AVAILABLE, result)
        result = ring.command("verify", directory / name)  # which also lists the absent nodes
        require([*result.json["nodes"]] == [name], USABLE, result)
        self.write()
        self._lose_disk(name)
        result = ring.command("restore", directory / name, "-c", ring.machines[name].file)
        require(not result.code, USABLE, result)
        shutil.rmtree(directory)
        ring.start([name])
        self._excuse_lost_writes()  # deleted keys may reappear from a backup
        return name
