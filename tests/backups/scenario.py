"""Draws the events of one seed, and applies them to a virtual ring.

A write is excused only if every disk that held it was lost, damaged or removed by this test, as the
manual states. `VirtualRing.on_intact_disks` decides that, without asking the nodes.
"""

from __future__ import annotations

import random
import shutil
from collections.abc import Callable
from itertools import count
from pathlib import Path

from dynamo.core.base import messages as m
from dynamo.core.base import reports
from dynamo.server.config import identity_of
from dynamo.server.keyring import ID_BYTES, SECRET_BYTES, RingSecret, read_ring_file
from tests.backups import drill
from tests.backups.catalog import AVAILABLE, LOSS_REPORTED, USABLE, Catalog, Result, require
from tests.backups.damage import damage_store
from tests.backups.layout import Layout
from tests.backups.ledger import Contents, Ledger
from tests.backups.ring import VirtualRing
from tests.backups.workload import Workload

ROUNDS = 4  # of a few events and a backup
NODES_MAX = 6
DETECTION_MS = 700  # after which a stopped node is considered down
DECISION_MS = 1_500  # for a round of anti-entropy, which shows that a loss is permanent
# How likely something happens before a request of `dynamo backup`, and how often at most.
BEFORE_SNAPSHOT, BEFORE_OTHER, DISTURBANCES_MAX = 0.35, 0.03, 3
INTERRUPTED_SHARE = 0.3

Event = Callable[[], object]  # returns a description, or something false if it was not possible


class Scenario:
    """One seed. `catalog.counts` says what has happened, and `story` in which order."""

    def __init__(self, seed: int, engine: str, folder: Path) -> None:
        self.story: list[str] = []
        self.catalog = Catalog(self._restore_and_read)
        self._rng = rng = random.Random(f"backups/{seed}")
        self._folder = folder
        self._layout = Layout(engine, rng.choice((1, 2, 3, 3, 3)), rng.choice((4, 8)))
        self._secret = RingSecret(rng.randbytes(ID_BYTES).hex(), rng.randbytes(SECRET_BYTES).hex())
        self._numbers = count(1)
        self._create_ring(0)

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
            self.damage_store: 2,
            self.damage_backup: 2,
            self.lose_keys: 2,
            self.recreate_ring: 1,
        }
        try:
            for _ in range(ROUNDS):
                self.write()
                self._draw(between, self._rng.randint(1, 3))
                self.back_up()
                if self._rng.random() < 0.6:
                    self._recover()
            self._recover()
            self.back_up(is_calm=True)
        finally:
            self.ring.close()

    def _draw(self, weights: dict[Event, int], events: int, when: str = "") -> None:
        for event in self._rng.choices(list(weights), list(weights.values()), k=events):
            if details := event():
                self.catalog.counts[event.__name__.replace("_", " ") + when] += 1
                self._note(f"{event.__name__}{when}: {details}")

    def _note(self, text: str) -> None:
        self.story.append(f"{self.ring.now_ms / 1000:7.2f} s  {text}")

    @property
    def _ledger(self) -> Ledger:
        return self._workload.ledger

    def _excuse_lost_writes(self) -> None:
        self._ledger.excuse(self.ring.on_intact_disks(), self.ring.wall_ms)

    def _has_damaged_store(self) -> bool:
        return any(machine.is_damaged for machine in self.ring.machines.values())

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

        def disturb(request: m.Message) -> None:
            nonlocal left
            is_snapshot = type(request) is m.Backup and request.action in ("", reports.TAKE)
            if left and rng.random() < (BEFORE_SNAPSHOT if is_snapshot else BEFORE_OTHER):
                left -= 1
                self._draw(events, rng.randint(1, 2), " during a backup")
            if next(requests) == last:
                raise KeyboardInterrupt

        def run() -> Result:
            calm, ring.before_request = ring.before_request, disturb
            self._note(f"backup {directory.name} {' '.join(map(str, options))}")
            result = ring.command("backup", directory, *options)
            ring.before_request = calm
            self._note(str(result))
            if self._has_damaged_store():
                self._excuse_lost_writes()
            return result

        if self._has_damaged_store():
            self._excuse_lost_writes()
        return self.catalog.back_up(ring, self._ledger, directory, run, keep)

    def _restore_and_read(self, directory: Path, ledger: Ledger) -> tuple[Contents, int]:
        way = self._rng.choice(drill.WAYS)
        self.catalog.counts[f"restored {way}"] += 1
        self._note(f"restore {directory.name} {way}")
        return drill.restore_and_read(self.ring, self._layout, directory, ledger.keys, way)

    def damage_backup(self) -> object:
        return self.catalog.damage(self.ring, self._rng, self._folder / "spare")

    # --- routine events ---------------------------------------------------------------------------

    def write(self) -> object:
        self._workload.write_some(writes := self._rng.randint(3, 10))
        return f"{writes} keys"

    def wait(self) -> object:
        """Let hints be delivered, partitions move and tombstones be purged."""
        self.ring.run(ms := self._rng.choice((300, 2_000)))
        return f"{ms} ms"

    def rotate_secret(self) -> object:
        """Apply one or more phases of a rotation, as `dynamo secret` does."""
        file = self.ring.folder / "cluster.secret"
        for _ in range(phases := self._rng.randint(1, 3)):
            old = read_ring_file(file)
            if old.next:
                self._secret = old._replace(secret=old.next, next="", previous=old.secret)
            elif old.previous:
                self._secret = old._replace(previous="")
            else:
                self._secret = old.with_next(self.ring.tag)
            self._secret.update(file)
        identity = identity_of("dynamo", self._secret)
        for node in self.ring.nodes.values():
            node.visibility.use_secrets(identity.secret, identity.other_secret)
        return f"{phases} phases"

    # --- ring changes -----------------------------------------------------------------------------

    def _sites(self) -> dict[str, list[str]]:
        """Return the members of each site, or nothing unless the ring is ready for a change."""
        ring = self.ring
        if not ring.serving or ring.machines.keys() - ring.nodes.keys():
            return {}
        cluster = ring.nodes[ring.serving[0]].cluster
        members = cluster.target_members()
        sites = {x.name: [name for name in x.nodes if name in members] for x in cluster.site_list()}
        return {site: names for site, names in sites.items() if names}

    def _commit(self, changes: list[dict[str, object]]) -> object:
        """Commit a change, and let none, some or all of its transfers happen."""
        if not self.ring.commit(changes):
            return None
        self.ring.run(50)
        self.ring.run_until(self.ring.is_stable, self._rng.choice((0, 200, 3_000, 3_000)))
        return changes

    def _join(self, site: str, nodes: int, *more: dict[str, object]) -> object:
        ring = self.ring
        if len(ring.machines) + nodes > NODES_MAX:
            return None
        names = [f"n{next(self._node_numbers)}" for _ in range(nodes)]
        for name in names:
            self._layout.write_joiner(ring.folder, name, ring.serving)
            ring.add(name)
        ring.start(names)
        ring.run(DETECTION_MS)
        joins = [{"verb": "join", "node": name, "site": site} for name in names]
        if not (changes := self._commit([*joins, *more])):
            for name in names:
                ring.discard(name)
        return changes

    def join(self) -> object:
        sites = self._sites()
        return sites and self._join(self._rng.choice(list(sites)), self._rng.randint(1, 2))

    def add_site(self) -> object:
        nodes = self._rng.randint(1, 2)
        replicas = {"verb": "replicas", "site": "far", "replicas": nodes}
        return len(self._sites()) == 1 and self._join("far", nodes, replicas)

    def leave(self) -> object:
        names = self._sites().get("default", [])
        spare = len(names) - max(2, self._layout.n)
        if spare < 1:
            return None
        leaving = self._rng.sample(names, self._rng.choice((1, spare)))
        return self._commit([{"verb": "leave", "node": name} for name in leaving])

    def change_replicas(self) -> object:
        if not (sites := self._sites()):
            return None
        site = self._rng.choice(list(sites))
        replicas = self._rng.randint(1, min(4, len(sites[site])))
        return self._commit([{"verb": "replicas", "site": site, "replicas": replicas}])

    def remove(self) -> object:
        """Lose a machine for good."""
        names = self._sites().get("default", [])
        if len(names) <= max(2, self._layout.n) or not self._recover():
            return None
        self._lose_disk(name := self._rng.choice(names))
        self.ring.run(DETECTION_MS)
        if changes := self._commit([{"verb": "remove", "node": name, "force": True}]):
            self.ring.discard(name)
        return changes

    # --- absent nodes -----------------------------------------------------------------------------

    def stop_node(self) -> object:
        names = list(self.ring.nodes)
        if len(names) < 2:
            return None
        self.ring.stop([name := self._rng.choice(names)], clean=self._rng.random() < 0.5)
        return name

    def restart_node(self) -> object:
        if name := self.stop_node():
            self.ring.start([name])
        return name

    def cut_off_replicas(self) -> object:
        """Separate a key's replicas from the other nodes, whose writes then become hints."""
        ring, workload = self.ring, self._workload
        if not ring.serving:
            return None
        replicas = ring.replicas(self._rng.choice(workload.keys))
        if not (others := [name for name in ring.serving if name not in replicas]):
            return None
        ring.isolated = {*replicas}
        ring.run(DETECTION_MS)
        for key in [x for x in workload.keys if ring.isolated.issuperset(ring.replicas(x))][:3]:
            workload.write(key, self._rng.choice(others), w=1)
        return replicas

    def heal(self) -> object:
        """Bring back all absent nodes, and usually let their hints be delivered."""
        ring = self.ring
        absent = sorted(ring.isolated | (ring.machines.keys() - ring.nodes.keys()))
        ring.isolated = set()
        ring.start(ring.machines)
        if absent:
            ring.run(self._rng.choice((100, 1_000, 1_000)))
        return absent

    def _recover(self) -> bool:
        """Do an operator's chores, and return whether the ring has converged."""
        ring = self.ring
        self.heal()
        if self._has_damaged_store():
            self._scrub()
        has_converged = ring.settle()
        if has_converged:
            for name in sorted(ring.nodes.keys() - ring.nodes[ring.serving[0]].table.names):
                ring.discard(name)
        self.catalog.counts["converged" if has_converged else "not converged"] += 1
        self._note("converged" if has_converged else "not converged")
        return has_converged

    # --- lost data --------------------------------------------------------------------------------

    def _lose_disk(self, name: str) -> None:
        self.ring.wipe(name)
        self._excuse_lost_writes()
        self.catalog.risks += 1

    def lose_disk(self) -> object:
        if not self._sites() or not self._recover():
            return None
        self.write()
        self._lose_disk(name := self._rng.choice(self.ring.serving))
        self.ring.start([name])
        return name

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

    def _damage_store(self, name: str) -> None:
        ring = self.ring
        ring.stop([name], clean=True)  # a restart moves the rows from the log into tables
        ring.start([name])
        if self._rng.random() < 0.5:
            ring.stop([name], clean=True)
        ring.machines[name].is_damaged = True
        damage_store(ring.machines[name].settings.data_dir, self._rng)
        self._excuse_lost_writes()
        self.catalog.risks += 1

    def damage_store(self) -> object:
        if not self._sites() or not self._recover():
            return None
        self._damage_store(name := self._rng.choice(self.ring.serving))
        self.ring.start([name])
        return name

    def _scrub(self) -> None:
        """Make the nodes find all damage, and replace the disks of those that cannot start."""
        ring = self.ring
        damaged = [name for name, machine in ring.machines.items() if machine.is_damaged]
        self._excuse_lost_writes()
        ring.stop(damaged, clean=True)  # their caches hide the damage
        ring.start(damaged)
        for name in damaged:
            ring.run_until(lambda name=name: name in ring.serving, 1_000)
            ring.change(name, "repair", {"do": "read"})
        ring.run(500)
        for name in damaged:
            if name not in ring.nodes or not ring.machines[name].is_readable():
                self._note(f"the disk of {name} is replaced")
                self._lose_disk(name)
            ring.machines[name].is_damaged = False
        ring.start(damaged)

    def lose_keys(self) -> object:
        """Damage one replica of a key and lose the disks of the others. Then consult `health`."""
        ring, ledger = self.ring, self._ledger
        if not self._sites() or not self._recover():
            return None
        ring.command("repair", "accept")  # so that no earlier loss is reported
        promise, began_ms = ledger.promise, ring.wall_ms
        replicas = ring.replicas(self._rng.choice(self._workload.keys))
        self._damage_store(replicas[0])
        machine = ring.machines[replicas[0]]
        for name in replicas[1:]:
            self._lose_disk(name)
        self._recover()
        if ring.machines.get(machine.name) is not machine:
            return f"{replicas}; the damaged node did not start"
        gone = ledger.compare(promise, ring.read(ledger.keys), ring.wall_ms).missing
        ring.run(DECISION_MS if gone else 0)
        health = ring.command("health")
        is_reported = health.code and "repair accept" in health.out
        require(is_reported or not gone, LOSS_REPORTED, f"{len(gone)} writes are gone: {health}")
        if gone:
            self.catalog.counts["reported loss"] += 1
            self.catalog.losses_ms.append(began_ms)
        return f"{replicas}; {len(gone)} writes are gone"

    def _create_ring(self, now_ms: int) -> None:
        rng = self._rng
        self.ring = ring = VirtualRing(self._folder / "ring", random.Random(rng.random()), now_ms)
        names = [f"n{number + 1}" for number in range(rng.choice((3, 3, 4, 4, 5, 6)))]
        self._node_numbers = count(len(names) + 1)
        self._secret.write(ring.folder / "cluster.secret")
        self._layout.write_founders(ring.folder, names)
        for name in names:
            ring.add(name)
        ring.start(names)
        assert ring.settle()
        self._workload = Workload(ring, rng, self.catalog.counts)
        self._workload.write_some(rng.choice((0, 20)) if now_ms else 20)
        self._note(f"a new ring of {len(names)} nodes, with {self._layout}")

    def recreate_ring(self) -> object:
        """Start an empty ring with the same secret, as after the loss of all volumes."""
        if not self.catalog.good:
            return None
        self.catalog.losses_ms.append(self.ring.wall_ms)
        self.catalog.risks += 1
        self.ring.close()
        self._create_ring(self.ring.now_ms + 1_000)
        return "with the same secret"
