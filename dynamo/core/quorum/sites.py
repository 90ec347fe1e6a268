"""Quorums of a ring with several sites.

A partition has one replica list, which contains the replicas of every site. A request counts only
those of one site, so a write may be on just W of them. Any rule that must overlap that write has to
count within the same site: of six replicas, four can exclude the two that acknowledged it.

Invariants
  Z1  A vote needs a move quorum in each of a majority of the sites, so any two votes overlap.
  Z2  Each phase of a move is also confirmed by the site that changes, and the data is copied from
      that site. A site's first replica is copied from every site, and the data of its last replicas
      is copied to every site. A move changes one site.
  Z3  An unsynced replica syncs with its own site. If that lacks enough synced replicas, it also
      syncs with every other site. Otherwise a site that lost its disks while it was cut off would
      report its keys as missing.

With one site, each rule is the count in `levels`. Forcibly removed nodes are not waited for, and a
site that has only such replicas is ignored.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping, Sequence
from typing import NamedTuple

from dynamo.core.base.config import Config
from dynamo.core.base.messages import ALL
from dynamo.core.quorum import levels

Names = tuple[str, ...]
NodePredicate = Callable[[str], bool]


class SiteMap(NamedTuple):
    """The site of each node, as one node knows it."""

    first: str  # the site in which the ring was created
    order: Names  # all sites, oldest first
    nodes: Mapping[str, str]  # node -> site; empty in a ring that has never used sites
    force_removed: frozenset[str] = frozenset()
    filling: frozenset[str] = frozenset()  # the sites that refuse clients
    retired: frozenset[str] = frozenset()  # the sites whose replication factor is 0

    def of(self, name: str) -> str:
        """Return a node's site, or "" if it is unknown."""
        return self.nodes.get(name, "") if self.nodes else self.first

    def knows(self, names: Sequence[str]) -> bool:
        """Return whether the site of each node is known. Ownership can arrive before membership."""
        return not self.nodes or all(name in self.nodes for name in names)

    def is_force_removed(self, name: str) -> bool:
        return name in self.force_removed

    def part(self, names: Sequence[str], site: str) -> Names:
        """Return the nodes of one site, in their order."""
        if not self.nodes:
            return tuple(names) if site == self.first else ()
        return tuple([name for name in names if self.of(name) == site])

    def split(self, names: Sequence[str]) -> dict[str, Names]:
        """Group nodes by site, oldest site first."""
        return {site: part for site in self.order if (part := self.part(names, site))}

    def live(self, names: Sequence[str]) -> dict[str, Names]:
        """Like `split`, but omit sites in which every one of these nodes was forcibly removed."""
        parts = self.split(names).items()
        return {site: part for site, part in parts if not self.force_removed.issuperset(part)}

    def serving(self, names: Sequence[str], site: str) -> Names:
        """Return the replicas that serve a site's requests: its own, or else the oldest site's."""
        parts = self.live(names)
        return parts.get(site) or next(iter(parts.values()), tuple(names))

    def primaries(self, names: Sequence[str]) -> list[str]:
        """Return the first replica of each site."""
        return [part[0] for part in self.split(names).values()]


class SiteShare(NamedTuple):
    """The responses that a quorum needs from one site: `count` of `names`."""

    names: Names
    needed: int

    def is_met(self, nodes: Container[str]) -> bool:
        return sum([name in nodes for name in self.names]) >= self.needed


class SiteQuorum(NamedTuple):
    """A quorum that needs all `required` shares, and `needed` of the `optional` ones."""

    required: Sequence[SiteShare]
    optional: Sequence[SiteShare] = ()
    needed: int = 0

    def is_met(self, nodes: Container[str]) -> bool:
        """Return whether these nodes form the quorum."""
        met = sum([share.is_met(nodes) for share in self.optional])
        return met >= self.needed and all(share.is_met(nodes) for share in self.required)

    @property
    def names(self) -> list[str]:
        """The nodes that can count toward it."""
        shares = (*self.required, *self.optional)
        return list(dict.fromkeys([name for share in shares for name in share.names]))

    @property
    def size(self) -> int:
        """The fewest nodes that form it."""
        counts = {share.names: share.needed for share in self.required}
        rest = sorted([share.needed for share in self.optional if share.names not in counts])
        return sum(counts.values()) + sum(rest[: max(0, self.needed - len(counts))])


# --- requests -------------------------------------------------------------------------------------


def other_sites_quorum(
    parts: Sequence[Names], sites: int, size: Callable[[int], int]
) -> SiteQuorum:
    """The responses that a request with `sites` needs from the replicas of the other sites.

    `size` converts a number of replicas to the request's R or W.
    """
    shares = [SiteShare(part, size(len(part))) for part in parts]
    return SiteQuorum((), shares, len(shares) if sites == ALL else sites - 1)


# --- counts within one site -----------------------------------------------------------------------


def voters(current: Sequence[str], is_force_removed: NodePredicate) -> list[str]:
    """The replicas that vote on a partition's moves."""
    return [name for name in current if not is_force_removed(name)]


def move_quorum(config: Config, current: Sequence[str], is_force_removed: NodePredicate) -> int:
    """The number of votes that overlaps every move, read and write quorum of `current`."""
    size = levels.move_quorum_size(config, len(current))
    return min(len(voters(current, is_force_removed)), size)


def sources_needed(
    config: Config, current: Sequence[str], is_force_removed: NodePredicate, me: str
) -> int:
    """How many other replicas a transfer must sync with to overlap every write quorum."""
    others = [name for name in voters(current, is_force_removed) if name != me]
    # A node that is already a replica counts as one of them.
    return min(len(others), levels.sync_quorum_size(config, len(current)) - (me in current))


def _share(sites: SiteMap, part: Names, needed: int, me: str = "") -> SiteShare:
    names = tuple([name for name in voters(part, sites.is_force_removed) if name != me])
    return SiteShare(names, min(len(names), needed))


# --- moves and resync -----------------------------------------------------------------------------


def vote_quorum(config: Config, sites: SiteMap, current: Names) -> SiteQuorum:
    """The replicas that can decide a partition's next ownership record (Z1)."""
    shares = [_move_share(config, sites, part) for part in sites.live(current).values()]
    return SiteQuorum((), shares, levels.quorum(len(shares)) if shares else 0)


def _move_share(config: Config, sites: SiteMap, part: Names) -> SiteShare:
    return _share(sites, part, move_quorum(config, part, sites.is_force_removed))


def changed_site(sites: SiteMap, current: Names, next_owners: Names) -> str:
    """The site whose replicas a move changes, or "" if it changes none."""
    changed = [x for x in (*current, *next_owners) if (x in current) != (x in next_owners)]
    return sites.of(changed[0]) if changed else ""


def _affected(sites: SiteMap, current: Names, next_owners: Names) -> dict[str, Names]:
    """The replicas of each site that takes part in a move (Z2)."""
    site, parts = changed_site(sites, current, next_owners), sites.live(current)
    if not sites.part(next_owners, site):
        return parts if site in parts else {}
    return {site: parts[site]} if site in parts else parts


def confirm_quorum(
    config: Config, sites: SiteMap, current: Names, next_owners: Names
) -> SiteQuorum:
    """The replicas that must know a move's phase before the move continues (Z2)."""
    parts = _affected(sites, current, next_owners).values()
    required = [_move_share(config, sites, part) for part in parts]
    return vote_quorum(config, sites, current)._replace(required=required)


def copy_quorums(
    config: Config, sites: SiteMap, current: Names, next_owners: Names, me: str
) -> list[SiteQuorum]:
    """The replicas that the node `me` must sync with for a move, in consecutive stages (Z2)."""
    parts, site = _affected(sites, current, next_owners), changed_site(sites, current, next_owners)

    def source(part: Names) -> SiteShare:
        return _share(sites, part, sources_needed(config, part, sites.is_force_removed, me), me)

    if site not in parts or sites.part(next_owners, site):
        return [SiteQuorum([source(part) for part in parts.values()])]
    # The site's last rows are fetched first, and then sent to enough replicas to reach any read.
    sources = SiteQuorum([source(parts.pop(site))])
    targets = [
        _share(sites, part, levels.move_quorum_size(config, len(part)) - (me in part), me)
        for part in parts.values()
    ]
    return [sources, SiteQuorum(targets)]


def can_move(
    config: Config, sites: SiteMap, current: Names, next_owners: Names, nodes: Container[str]
) -> bool:
    """Return whether responses from these replicas are enough for a move."""
    quorums = copy_quorums(config, sites, current, next_owners, "")
    quorums.append(confirm_quorum(config, sites, current, next_owners))
    return all(quorum.is_met(nodes) for quorum in quorums)


def has_resynced(
    config: Config, sites: SiteMap, owners: Names, me: str, compared: Mapping[str, bool]
) -> bool:
    """Return whether an unsynced replica has every acknowledged write again (Z3).

    `compared` maps each replica that it has synced with to whether that one was synced itself.
    """
    if all(name in compared for name in _share(sites, owners, 0, me).names):
        return True
    if not sites.knows(owners):
        return False
    shares = {
        site: _share(sites, part, levels.sync_quorum_size(config, len(part)), me)
        for site, part in sites.split(owners).items()
    }
    own = shares.pop(sites.of(me), SiteShare((), 0))
    synced = [name for name, is_synced in compared.items() if is_synced]
    if own.names and own.is_met(synced):
        return True
    has_compared_own = all(name in compared for name in own.names)
    return has_compared_own and SiteQuorum(list(shares.values())).is_met(synced)
