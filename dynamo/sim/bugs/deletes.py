"""Injected delete bugs: prematurely purged tombstones and resurrected values."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import Any

from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.trust import CURRENT, DiskTrust
from dynamo.core.cluster.membership_ops import Refusal
from dynamo.core.hints.hint_delivery import HintDelivery
from dynamo.core.hints.hint_index import HintIndex
from dynamo.core.recovery.marks import SweepMarks
from dynamo.core.recovery.returning import ReturnCheck
from dynamo.core.recovery.sync_status import SyncStatus
from dynamo.core.rows.expiry_index import DELETED
from dynamo.core.rows.retired_actors import RetiredActors
from dynamo.core.tombstones.collection import TombstoneGC, _Page, _Sweep
from dynamo.sim.bugs.registry import BugRegistry, Patcher
from dynamo.sim.clients.workload import ClientProfile
from dynamo.sim.runs.profiles import deletes, returns
from dynamo.sim.runs.scenario import Draw
from dynamo.sim.runs.swarm import generate

bug = BugRegistry("deletes")


def long_outages(scenario: Draw) -> Draw:
    """Nodes take turns being down for longer than tombstone collection takes."""
    return replace(
        deletes(scenario.seed),
        kinds=("kill", "isolate"),
        every_ms=500,
        longest_ms=3_000,
        load_ms=8_000,
        broken=(),
    )


def disk_rollbacks(scenario: Draw) -> Draw:
    """Disks are rolled back to before a tombstone collection."""
    scenario = deletes(scenario.seed)
    return replace(
        scenario,
        kinds=("torn",),
        every_ms=300,
        longest_ms=3_000,
        load_ms=8_000,
        broken=(),
        singly=False,
        config=replace(scenario.config, timeout_ms_max=150, background_timeout_ms=150),
    )


def removed_node_returns(scenario: Draw) -> Draw:
    """A node that was cut off is removed, and comes back."""
    return replace(returns(scenario.seed), kinds=())


def clients_with(scenario: Draw, **how: Any) -> tuple[ClientProfile | None, ...]:
    """Change the profile of every client except the sole writer (`loner`)."""
    return tuple(x if x is None or x.loner else replace(x, **how) for x in scenario.habits)


def with_old_contexts(scenario: Draw) -> Draw:
    """One node coordinates all requests, and clients write with stale contexts."""
    scenario = deletes(scenario.seed)
    clients = clients_with(scenario, weights={"exhume": 1, "modify": 1}, pinned="n1", stale=0.5)
    return replace(scenario, nodes=3, drift=(), kinds=(), broken=(), forced=(), habits=clients)


@bug("Y1, CASSANDRA-6434: gc_grace_seconds", "I3", "I1", "I5", trigger=long_outages)
def collected_by_grace_seconds(patcher: Patcher) -> None:
    """Each replica purges old tombstones without consulting the others."""

    def run(self: TombstoneGC, now_ms: int) -> None:
        for entry in self._expiry_index.page(b"", b"\xff" * 5, 64):
            is_old = entry.changed_ms < now_ms - 3 * self._config.quiet_ms
            if entry.key[2] == DELETED and is_old and self._replica.record(entry.storage_key):
                self._replica.purge(entry.storage_key, self._replica.record(entry.storage_key))

    patcher.set(TombstoneGC, "run", run)


@bug("Y3, riak_kv#1777", "I3", "I1", trigger=long_outages)
def collected_while_an_owner_is_away(patcher: Patcher) -> None:
    """Tombstone collection ignores unreachable replicas and their pending hints."""
    ask, advance_page, may_collect = (
        TombstoneGC._ask,
        TombstoneGC._advance_page,
        TombstoneGC._may_collect,
    )

    def here(self: TombstoneGC, waiting: dict[str, None]) -> dict[str, None]:
        return {name: None for name in waiting if self._detector.state(name) == "up"}

    def _ask(self: TombstoneGC, sweep: _Sweep, now_ms: int) -> None:
        sweep.waiting = here(self, sweep.waiting)
        ask(self, sweep, now_ms)

    def _advance_page(self: TombstoneGC, page: _Page, now_ms: int, is_paced: bool = False) -> None:
        page.waiting = here(self, page.waiting)
        advance_page(self, page, now_ms, is_paced)

    def _may_collect(self: TombstoneGC, *epoch: int) -> bool:
        state, self._detector = self._detector, _AlwaysUp()  # type: ignore[assignment]
        try:
            return may_collect(self, *epoch)
        finally:
            self._detector = state

    patcher.set(TombstoneGC, "_ask", _ask)
    patcher.set(TombstoneGC, "_advance_page", _advance_page)
    patcher.set(TombstoneGC, "_may_collect", _may_collect)
    # Either of these would prevent the failure.
    _hide_hints_from_collection(patcher)
    patcher.set(SweepMarks, "_quarantine", lambda self, partition: None)


def _hide_hints_from_collection(patcher: Patcher) -> None:
    real = TombstoneGC.__init__

    def construct(self: TombstoneGC, context: NodeContext) -> None:
        real(self, context)
        self._hints = _NoHints()  # type: ignore[assignment]

    patcher.set(TombstoneGC, "__init__", construct)


class _NoHints:
    """A hint store that reports no pending hints."""

    def has_pending(self, partition: int) -> bool:
        return False

    def had_hint(self, storage_key: bytes, since_ms: int) -> bool:
        return False


class _AlwaysUp:
    """A failure detector that reports every node as up."""

    def state(self, name: str) -> str:
        return "up"


@bug("Y1, scylladb#23712", "I3", "I1", "I9", trigger=long_outages)
def collected_while_a_hint_lives(patcher: Patcher) -> None:
    """Tombstone collection ignores hints on other nodes, whose delivery may be delayed."""
    send = HintDelivery._send

    def deliver_rarely(self: HintDelivery, hint_target: str, index: HintIndex, now_ms: int) -> None:
        self._hints.has_work = self._replica.turn.awake = True
        if now_ms % 4_000 < 400:
            send(self, hint_target, index, now_ms)

    patcher.set(HintDelivery, "_send", deliver_rarely)
    _hide_hints_from_collection(patcher)


@bug("Y5, riak_kv#679", "I3", "I1", "I5", "I4", trigger=disk_rollbacks, rare=True)
def old_disk_believed(patcher: Patcher) -> None:
    """A disk that missed a collection brings back what was deleted."""
    patcher.set(SweepMarks, "_quarantine", lambda self, partition: None)


def restores(scenario: Draw) -> Draw:
    """A short run on five nodes, which ends with a restore of several of them."""
    return replace(generate(scenario.seed, ("purges",), "swarm", (5,)), load_ms=100, drills=True)


@bug("Y10: 0.7.0 hid the rows of restored replicas", "I37", trigger=restores, profile="swarm")
def outdated_replica_called_current(patcher: Patcher) -> None:
    """A replica that missed a purge does not report that."""
    patcher.set(DiskTrust, "freshness", lambda self, partition: CURRENT)


@bug("Y10", "I37", trigger=restores, profile="swarm")
def reinstated_beside_a_current_replica(patcher: Patcher) -> None:
    """A replica that missed a purge reinstates its rows without asking the others."""
    patcher.set(SyncStatus, "_others_freshness", lambda self, partition: [])


@bug(
    "Y6: a removed node may come back",
    "I3",
    "I1",
    "I4",
    "I5",
    trigger=removed_node_returns,
    rare=True,
)
def removed_node_believed(patcher: Patcher) -> None:
    """A removed node restores all its rows without an operator, and resurrects purged keys."""
    real = ReturnCheck.run

    def run(self: ReturnCheck, now_ms: int) -> None:
        if self.state_name == "compared" and self.count + self.outdated:
            with suppress(Refusal):
                self.restore(outdated=True)
        real(self, now_ms)

    patcher.set(ReturnCheck, "run", run)


@bug("riak_kv#679, #1094; D3", "D1", "I1", "I6", "I12", trigger=with_old_contexts)
def old_actor_continued(patcher: Patcher) -> None:
    """An actor resumes its counter from a stale context."""
    patcher.set(RetiredActors, "note_reappearance", lambda self, actor, n, may_be_purged: True)
    patcher.set(RetiredActors, "final", lambda self, actor: None)
