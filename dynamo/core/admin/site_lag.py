"""An upper bound on replication lag: the age of the oldest write that another site may lack.

A node is responsible for the puts that it coordinates until each replica in the other site has
acknowledged them. Its own bound is therefore the age of its oldest such put. While it has hints
for that site, or for its own site (see `hint_delivery`), the bound keeps its last start time. Every
node polls every member, and takes the highest bound of a site's nodes:

    a -> b   ASK_LAG
    b -> a   LAG_IS    b's view, and its bound for each other site

A restart, a lost disk, a removal or an added replica can leave a write that no node is responsible
for. The *view* is a hash of a site's members and their runs, and of the other sites' replica
counts. When it changes, each node of the site reports no bound until anti-entropy has verified all
its rows (see `verification`). So does a node that has lost or refused a hint for another site,
has received rows from a removed node, or has just synced after losing writes.

A replica in the target site can lose a write after acknowledging it. No bound is therefore reported
for a site while any of its members is unsynced. Syncing restores those writes (Z3).

Invariant
  Z4  The bound is never too low. Bounds are combined only from all members of a site, with the
      same view; otherwise the last result ages. They are measured from the request, on the local
      monotonic clock, so they need no synchronised clocks.
"""

from __future__ import annotations

from collections import Counter

import mmh3

from dynamo.core.antientropy.exchange import Exchange
from dynamo.core.base import messages as m
from dynamo.core.base import reports
from dynamo.core.base.node_context import NodeContext
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.failure_detector import PROBES_MAX, FailureDetector
from dynamo.core.coordinator.put_state import REPLICATE, PutOperation
from dynamo.core.coordinator.requests import Operations
from dynamo.core.hints.hints import Hints

POLLS_KEPT = 8
Times = dict[str, int]  # site -> it has every write from before this local time


class SiteLag:
    """This node's own bound, and its knowledge of the bounds of all sites."""

    def __init__(self, context: NodeContext) -> None:
        self._config = context.config
        self._me = context.name
        self._turn = context.turn
        self._outbox = context.outbox
        self._trust = context.trust
        self._cluster = context.component(ClusterState)
        self._detector = context.component(FailureDetector)
        self._operations = context.component(Operations)
        self._hints = context.component(Hints)
        self._exchange = context.component(Exchange)
        self._req = context.request_id_base
        self._due_ms = context.started_ms
        self._polls: dict[int, int] = {}  # request -> when it was sent
        self._view = 0
        self._own: Times = {}
        self._updated_step = -1
        self._was_unsynced = False  # rows have arrived that no verification has covered
        self._heard: dict[str, tuple[int, Times]] = {}  # member -> its view and bounds
        self._unsynced: dict[str, int] = {}  # member -> whether it last reported being unsynced
        self._known: dict[str, Times] = {}  # by source site
        self._complete: tuple[int, dict[str, int]] = (-1, {})  # cached by `table.changes`

    # --- this node's writes -----------------------------------------------------------------------

    def _complete_sites(self) -> dict[str, int]:
        """Return the filled sites that have every partition, with their numbers of replicas."""
        table, sites = self._cluster.table, self._cluster.sites
        if self._complete[0] != table.changes:
            counts = {site: 0 for site in sites.order if site not in sites.filling}
            lists = Counter((x.readers, x.write_sets[-1]) for x in table.ownerships)
            for (readers, coming), partitions in lists.items():
                live = sites.live(readers) if sites.knows(readers) else {}
                counts = {
                    site: count + partitions * len(sites.part(coming, site))
                    for site, count in counts.items()
                    if site in live
                }
            self._complete = table.changes, counts
        return self._complete[1]

    def _members(self, site: str) -> tuple[str, ...]:
        return self._cluster.sites.part(sorted(self._cluster.member_names), site)

    def _view_of(self, site: str) -> int:
        boots = self._cluster.boots
        runs = [(x, boots[x].ident if x in boots else -1) for x in self._members(site)]
        others = [item for item in self._complete_sites().items() if item[0] != site]
        return mmh3.hash64(repr((runs, others)), signed=False)[0] >> 1

    def _update_own(self) -> None:
        """Advance the own bound for each site that nothing holds back."""
        if self._updated_step == self._turn.step:
            return
        self._updated_step = self._turn.step
        sites, hints, now_ms = self._cluster.sites, self._hints, self._turn.now_ms
        own = sites.of(self._me)
        view = self._view_of(own)
        if view != self._view:
            self._view, self._own = view, {}
            self._exchange.verify(now_ms)
        if not self._exchange.ready:
            self._was_unsynced = True
            return  # the row of a lost hint may come back from another replica
        if self._was_unsynced or any(sites.of(name) != own for name in hints.missed):
            self._exchange.verify(now_ms)
        self._was_unsynced = False
        hints.missed.clear()
        held = [*map(sites.of, hints.pending), *self._exchange.verification.unverified_sites()]
        if own in held or hints.uncounted or not sites.knows(list(hints.pending)):
            return
        times = {site: now_ms for site in self._complete_sites() if site not in (own, *held)}
        for op in self._operations.individual() if times else ():
            if isinstance(op, PutOperation) and op.phase == REPLICATE:
                for site in map(sites.of, op.replication.outstanding):
                    if site in times:
                        times[site] = min(times[site], op.replication.stored_ms)
        self._own.update(times)

    def _ages(self, times: Times, now_ms: int = 0) -> dict[str, int]:
        now_ms = max(now_ms, self._turn.now_ms)
        return {site: now_ms - at_ms + 1 for site, at_ms in times.items()}

    def _is_unsynced(self) -> bool:
        """Whether this node may lack writes. Its syncs begin only once it has checked its disk."""
        is_checked = self._cluster.confirmed and self._trust.may_serve
        return not is_checked or bool(self._exchange.sync_status.unsynced)

    def on_ask(self, sender: str, message: m.AskLag, sent_at_ms: int) -> None:
        self._update_own()
        unsynced = int(self._is_unsynced())
        response = m.LagIs(
            req=message.req, view=self._view, ages_ms=self._ages(self._own), unsynced=unsynced
        )
        self._outbox.append((sender, response))

    # --- all sites --------------------------------------------------------------------------------

    def run(self, now_ms: int) -> None:
        """Poll the other members, if the ring has several sites."""
        if now_ms < self._due_ms or len(self._cluster.sites.order) == 1:
            return
        members = self._cluster.member_names
        self._due_ms = now_ms + self._config.probe_ms * (1 + len(members) // PROBES_MAX)
        self._heard = {name: heard for name, heard in self._heard.items() if name in members}
        self._unsynced = {name: 1 for name in members if self._unsynced.get(name)}
        if self._me not in members or len(self._cluster.sites.split(sorted(members))) == 1:
            return
        self._update_own()
        self._record(self._me, self._view, dict(self._own))
        self._req += 1
        self._polls[self._req] = now_ms
        self._polls.pop(self._req - POLLS_KEPT, None)
        for name in self._detector.in_order(sorted(members - {self._me})):
            self._outbox.append((name, m.AskLag(self._req)))

    def next_due_ms(self) -> int | None:
        """When `run` is next due; None in a ring with one site."""
        return self._due_ms if len(self._cluster.sites.order) > 1 else None

    def on_lag(self, sender: str, message: m.LagIs, sent_at_ms: int) -> None:
        if (asked_ms := self._polls.get(message.req)) is not None:
            ages_ms, sites = message.ages_ms, self._cluster.sites.order
            times = {site: asked_ms - max(0, ages_ms[site]) for site in sites if site in ages_ms}
            self._record(sender, message.view, times)
            self._unsynced[sender] = message.unsynced

    def _record(self, name: str, view: int, times: Times) -> None:
        """Store a member's bounds, and combine those of its site if all have the current view."""
        self._heard[name] = view, times
        site = self._cluster.sites.of(name)
        heard = [self._heard.get(member, (0, {})) for member in self._members(site)]
        if {view for view, _ in heard} != {self._view_of(site)}:
            return
        known = self._known.setdefault(site, {})
        for target in times:
            if all(target in other for _, other in heard):
                at_ms = min(other[target] for _, other in heard)
                known[target] = max(known.get(target, at_ms), at_ms)

    def _unsynced_sites(self) -> list[str]:
        flags = self._unsynced | {self._me: int(self._is_unsynced())}
        return sorted({self._cluster.sites.of(name) for name, flag in flags.items() if flag})

    def report(self, now_ms: int = 0) -> reports.Lag:
        """Return the bounds between sites. A caller between two steps must pass the time."""
        if len(self._cluster.sites.order) == 1:
            return {"sites": {}, "own": {}, "members": [], "view": 0}
        self._update_own()
        complete = self._complete_sites()
        self._known = {
            site: {target: at_ms for target, at_ms in times.items() if target in complete}
            for site, times in self._known.items()
            if self._members(site)
        }
        unsynced = self._unsynced_sites()
        return {
            "sites": {
                site: self._ages({x: ms for x, ms in times.items() if x not in unsynced}, now_ms)
                for site, times in self._known.items()
            },
            "own": self._ages(self._own, now_ms),
            "members": list(self._members(self._cluster.sites.of(self._me))),
            "view": self._view,
            "unsynced": unsynced,
        }
