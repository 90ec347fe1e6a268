"""What can happen to a virtual ring: writes, ring changes, absent nodes and lost data.

Each event returns a description, or something false if it is not possible at the moment.

A write is excused only if every disk that held it was lost, damaged or removed by this test, as the
manual states. `BackupSimulatedRing.on_intact_disks` decides that, without asking the nodes.
"""

from __future__ import annotations

import random
from itertools import count
from pathlib import Path

from dynamo.server.config import identity_of
from dynamo.server.security.keyring import ID_BYTES, SECRET_BYTES, RingSecret, read_ring_file
from tests.operations.backups.catalog import LOSS_REPORTED, Catalog, require
from tests.operations.backups.damage import damage_store
from tests.operations.backups.layout import Layout
from tests.operations.backups.ledger import Ledger, Promise
from tests.operations.backups.ring import BackupSimulatedRing
from tests.operations.backups.workload import Workload

NODES_MAX = 6
DECISION_MS = 1_500  # for a round of anti-entropy, which shows that a loss is permanent
DETECTION_MS = 700  # after which a stopped node is considered down


class RingEvents:
    """A ring in `folder`. The catalog counts what has happened, and `story` has it in order."""

    def __init__(self, rng: random.Random, engine: str, folder: Path, catalog: Catalog) -> None:
        self.story: list[str] = []
        self.catalog, self._rng, self._folder = catalog, rng, folder
        self._layout = Layout(engine, rng.choice((1, 2, 3, 3, 3)), rng.choice((4, 8)))
        self._secret = RingSecret(rng.randbytes(ID_BYTES).hex(), rng.randbytes(SECRET_BYTES).hex())
        self._create_ring(0)

    def _create_ring(self, now_ms: int) -> None:
        rng = self._rng
        self.ring = ring = BackupSimulatedRing(
            self._folder / "ring", random.Random(rng.random()), now_ms
        )
        names = [f"n{number + 1}" for number in range(rng.choice((3, 3, 4, 4, 5, 6)))]
        self._node_numbers = count(len(names) + 1)
        self._damage: tuple[Promise, int] | None = None  # from before unchecked damage to a store
        self._secret.write(ring.folder / "cluster.secret")
        self._layout.write_founders(ring.folder, names)
        for name in names:
            ring.add(name)
        ring.start(names)
        assert ring.settle()
        self._workload = Workload(ring, rng, self.catalog.counts)
        self._workload.write_some(rng.choice((0, 20)) if now_ms else 20)
        self._note(f"a new ring of {len(names)} nodes, with {self._layout}")

    def _note(self, text: str) -> None:
        self.story.append(f"{self.ring.now_ms / 1000:7.2f} s  {text}")

    @property
    def _ledger(self) -> Ledger:
        return self._workload.ledger

    def _excuse_lost_writes(self) -> None:
        exposed = {key for x in self.ring.machines.values() for key in x.damaged_keys}
        self._ledger.excuse(self.ring.on_intact_disks(), exposed, self.ring.wall_ms)

    def _has_damaged_store(self) -> bool:
        return any(machine.is_damaged for machine in self.ring.machines.values())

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
            node.components.visibility.use_secrets(identity.secret, identity.other_secret)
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

    def _spare_nodes(self) -> list[str]:
        """Choose as many nodes as can leave the first site."""
        names = self._sites().get("default", [])
        return self._rng.sample(names, max(0, len(names) - max(2, self._layout.n)))

    def leave(self) -> object:
        leaving = self._spare_nodes()[: self._rng.choice((1, NODES_MAX))]
        return leaving and self._commit([{"verb": "leave", "node": name} for name in leaving])

    def change_replicas(self) -> object:
        if not (sites := self._sites()):
            return None
        site = self._rng.choice(list(sites))
        replicas = self._rng.randint(1, min(4, len(sites[site])))
        return self._commit([{"verb": "replicas", "site": site, "replicas": replicas}])

    def remove(self) -> object:
        """Lose a machine for good."""
        if not (spare := self._spare_nodes()) or not self._recover():
            return None
        self._lose_disk(name := spare[0])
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
        if self._damage is not None:
            self._check_loss_report(*self._damage, has_converged)
            self._damage = None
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

    def _damage_store(self, name: str) -> None:
        ring = self.ring
        ring.command("repair", "accept")  # so that an earlier loss does not hide this one
        self._damage = self._ledger.promise, ring.wall_ms
        ring.stop([name], clean=True)  # a restart moves the rows from the log into tables
        ring.start([name])
        if self._rng.random() < 0.5:
            ring.stop([name], clean=True)
        ring.machines[name].mark_damaged()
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
                self._damage = None  # the operator has seen the node fail
            ring.machines[name].mark_repaired()
        ring.start(damaged)

    def lose_keys(self) -> object:
        """Damage one replica of a key, and lose the disks of the others."""
        ring = self.ring
        if not self._sites() or not self._recover():
            return None
        replicas = ring.replicas(self._rng.choice(self._workload.keys))
        self._damage_store(replicas[0])
        for name in replicas[1:]:
            self._lose_disk(name)
        self._rng.choice((self.heal, self._recover))()
        return replicas

    def _check_loss_report(self, promise: Promise, damaged_ms: int, has_converged: bool) -> None:
        """Check that `health` reports the writes that damage has taken from the ring, if any."""
        ring, ledger = self.ring, self._ledger
        if not (gone := ledger.compare(promise, ring.read(ledger.keys), ring.wall_ms).missing):
            return
        ring.run(DECISION_MS)
        health = ring.command("health")
        self._note(f"{len(gone)} writes are gone: {health}")
        is_reported = "repair accept" in health.out
        require(health.code and (is_reported or not has_converged), LOSS_REPORTED, gone)
        if is_reported:
            self.catalog.counts["reported loss"] += 1
            self.catalog.record_loss(damaged_ms, gone)

    def recreate_ring(self) -> object:
        """Start an empty ring with the same secret, as after the loss of all volumes."""
        if not self.catalog.good:
            return None
        self.catalog.record_loss(self.ring.wall_ms)
        self.catalog.risks += 1
        self.ring.close()
        self._create_ring(self.ring.now_ms + 1_000)
        return "with the same secret"
