"""Checks membership and ownership invariants on every disk (I10, I11).

- I10: a stored record never regresses, and its lists have at most N distinct nodes of each site.
  Switched versions form one chain, in which each starts from the owners that the previous one ended
  with. A version leaves the chain if a majority of the sites stored it (Z1), and every node that
  voted for the switch or stored it has lost its disk or been forcibly removed. No member can learn
  of the switch then. The votes of a site's minority do not count, because a quorum can miss them.
- I11: a departed node never rejoins or gains partitions, and incarnations increase.

Paxos promises and votes maintain the chain. Without them, one side of a network partition could
finish a move and drop the old owner's rows while the other side writes a higher version based on
the old owners. Merging the two would reinstate an empty replica.
"""

from __future__ import annotations

from collections import Counter

import msgspec

from dynamo.core.base.spaces import RING
from dynamo.core.cluster.items import IN, KINDS, LEAVING, LEFT, REMOVED, UNKNOWN, DesiredStatus
from dynamo.core.cluster.ring import DONE, SWITCHED, Ownership
from dynamo.core.paxos.rules import AcceptorState
from dynamo.core.quorum.levels import quorum
from dynamo.sim.checkers.checker import Changes, Checker
from dynamo.sim.checkers.world_view import WorldView
from dynamo.sim.hardware.machine import Disk, Host

_decode = msgspec.msgpack.Decoder(list).decode


def _decides_alone(host: Host, replicas: tuple[str, ...]) -> bool:
    """Return whether all other replicas were abandoned, so that whole moves take one step."""
    others = [name for name in replicas if name != host.name]
    return host.node is not None and all(map(host.node.cluster.is_force_removed, others))


class OwnershipChecker(Checker):
    """Checks that ownership, statuses and node records never regress, and versions form a chain."""

    numbers = ("I10", "I11")
    spaces = (RING,)

    def __init__(self, world: WorldView) -> None:
        super().__init__(world)
        # Every version that each partition has switched to.
        self._chains: dict[int, dict[int, tuple[str, ...]]] = {}  # partition -> version -> owners
        # The owners of moves that ended within a step, with an upper bound for their versions.
        self._unseen: dict[tuple[int, tuple[str, ...]], int] = {}
        # (partition, version) -> the nodes that stored it in any phase
        self._stored: dict[tuple[int, int], set[str]] = {}
        # (partition, version) -> the nodes that stored the switch, or voted for it, and their disks
        self._informed: dict[tuple[int, int], dict[str, Disk]] = {}
        self._voted: dict[tuple[int, int], dict[str, Disk]] = {}

    def committed(self, host: Host, first: Changes) -> None:
        for (space, key), before in first.items():
            if space == RING and key[1:2] == b"/" and key[:1] in b"nwr":
                after = host.disk.peek(RING, key)
                if after is None:
                    self.oracle.accuse("I10", b"", f"{host.name} forgets {key.decode()}")
                else:
                    self._compare(host, key.decode(), before, after)
            elif space == RING and key[:2] == b"b/" and (after := host.disk.peek(RING, key)):
                vote = AcceptorState(*_decode(after))
                if not vote.abort:
                    self._voted.setdefault((int(key[2:]), vote.about), {})[host.name] = host.disk

    def _compare(self, host: Host, key: str, before: bytes | None, after: bytes) -> None:
        kind = KINDS[key[0]]
        new = kind.parse(tuple(_decode(after)))
        old = None if before is None else kind.parse(tuple(_decode(before)))
        if old is not None and not (key[0] == "w" and _defers_to_the_ring(host, key[2:], old, new)):
            if kind.order(new) < kind.order(old):
                number = "I10" if key[0] == "r" else "I11"
                self.oracle.accuse(number, b"", f"{host.name} rolls {key} back from {old} to {new}")
            if key[0] == "w" and old.status >= LEFT > new.status:
                self.oracle.accuse("I11", b"", f"{host.name} takes {key[2:]} back into the ring")
        if key[0] == "r":
            self._stored.setdefault((int(key[2:]), new.ver), set()).add(host.name)
            if new.phase >= SWITCHED:
                self._informed.setdefault((int(key[2:]), new.ver), {})[host.name] = host.disk
            if old is not None and _decides_alone(host, old.readers):
                self._note_unseen_switch(host, int(key[2:]), old, new)
            self._check_register(host, int(key[2:]), new)

    def _note_unseen_switch(
        self, host: Host, partition: int, old: Ownership, new: Ownership
    ) -> None:
        """Add the moves that a node finished within one step to the chain."""
        last, replicas = self._last_switch(partition)
        if new.phase == DONE:
            if new.ver > self._unseen.get((partition, new.current), -1):  # not added already
                self._switched(host, partition, new.ver, old.readers, new.current)
        elif new.ver > last and sorted(new.current) != sorted(replicas):  # the next move has begun
            self._switched(host, partition, new.ver - 1, old.readers, new.current)
            self._unseen[partition, new.current] = new.ver - 1

    def _last_switch(self, partition: int) -> tuple[int, tuple[str, ...]]:
        first = 0, self.world.census.first[partition]
        return max(self._chains.get(partition, {}).items(), default=first)

    def _is_destroyed(self, partition: int, ver: int, replicas: tuple[str, ...]) -> bool:
        """Return whether a majority of the sites stored this version, and its switch is lost."""
        names, site_of = self._stored.get((partition, ver), ()), self.world.network.site_of
        sites = {*map(site_of, self._chains[partition].get(ver, ()))}
        informed = self._informed.get((partition, ver), {})
        return len(sites & {*map(site_of, names)}) >= quorum(len(sites)) and all(
            self.world.hosts[name].disk is not disk or self.world.census.forced(name)
            for name, disk in (*informed.items(), *self._majority_votes(partition, ver, replicas))
        )

    def _majority_votes(
        self, partition: int, ver: int, replicas: tuple[str, ...]
    ) -> list[tuple[str, Disk]]:
        """Return the votes for a switch from the sites in which a majority voted for it."""
        voted, site_of = self._voted.get((partition, ver), {}), self.world.network.site_of
        votes = Counter(map(site_of, voted))
        sizes = Counter(site_of(name) for name in replicas if not self.world.census.forced(name))
        return [
            (name, disk)
            for name, disk in voted.items()
            if votes[site_of(name)] >= quorum(sizes[site_of(name)])
        ]

    def _check_register(self, host: Host, partition: int, ownership: Ownership) -> None:
        for names in (ownership.current, ownership.next):
            most = max(Counter(map(self.world.network.site_of, names)).values(), default=0)
            if len(dict.fromkeys(names)) < len(names) or most > self.world.census.n_max:
                self.oracle.accuse(
                    "I10",
                    b"",
                    f"{host.name} has an invalid record for partition {partition}: {ownership}",
                )
        if ownership.phase == SWITCHED:
            self._switched(host, partition, ownership.ver, ownership.current, ownership.next)
        elif (
            ownership.phase == DONE
            and ownership.ver not in self._chains.get(partition, {})
            and ownership.ver > self._unseen.get((partition, ownership.current), -1)
        ):
            self.oracle.accuse(
                "I10", b"", f"{host.name}: partition {partition} is done but was never switched"
            )

    def _switched(
        self,
        host: Host,
        partition: int,
        ver: int,
        current: tuple[str, ...],
        incoming: tuple[str, ...],
    ) -> None:
        chain = self._chains.setdefault(partition, {})
        if ver in chain:
            return
        last, replicas = self._last_switch(partition)
        while sorted(current) != sorted(replicas) and self._is_destroyed(partition, last, current):
            del chain[last]
            last, replicas = self._last_switch(partition)
        if ver < last or sorted(current) != sorted(replicas):
            self.oracle.accuse(
                "I10",
                b"",
                f"{host.name} switches partition {partition} from {current} to {incoming}, but "
                f"{replicas} have owned it since version {last}",
            )
        chain[ver] = incoming

    def at_rest(self) -> None:
        census = self.world.census
        for partition, ownership in enumerate(census.table.ownerships):
            if ownership == UNKNOWN:
                self.oracle.accuse("I10", b"", f"no node knows the owners of partition {partition}")
            for name in ownership.current:
                if census.status(name) not in (IN, LEAVING):
                    self.oracle.accuse(
                        "I11",
                        b"",
                        f"partition {partition} is owned by {name}, which is out of the ring",
                    )


def _defers_to_the_ring(host: Host, name: str, old: DesiredStatus, new: DesiredStatus) -> bool:
    """Return whether a departed node may have taken back its removal of another node (G2).

    In the same step, it may then have learned of the ring's own removal of that node.
    """
    has_departed = host.node is not None and host.node.cluster.has_departed(host.name)
    is_reinstated = new.status == IN or old.status == new.status == REMOVED
    return has_departed and name != host.name and is_reinstated
