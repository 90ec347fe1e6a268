"""Compares what the admin tools claim with what the ring does (I29, I30, I31 and I26).

A drill runs last in a seed, on the ring that its features and operator actions have produced. It
injects faults one after another, and waits after each until the nodes have noticed. Then it runs
the production health checks on the nodes' status reports, and tests each claim in both directions:

    readable, writable   a get and a put of every partition, from every site (I29)
    safe to stop         the same calls after stopping the node (I30)
    healthy              every acknowledged put is on all its replicas (I31)
    lag                  every put that the bound covers is in the target site (I26)

The last two are also polled throughout each recovery, which must end with a healthy ring. A drill
may destroy more disks than the ring tolerates, so the other checkers are off. A late replan or
commit may move a partition. The drill then reads the ring again, and skips only the claims that
depend on a partition while it is moving.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from itertools import count
from typing import Any, NamedTuple

from dynamo.admin import drain
from dynamo.admin.connection import Topology
from dynamo.admin.errors import Refused
from dynamo.admin.health.findings import ALL_SERVED, CRITICAL, HEALTHY, CheckInput
from dynamo.admin.health.verdict import Verdict, verdict
from dynamo.admin.membership import Membership
from dynamo.admin.repair import permanent_losses
from dynamo.admin.survey import Survey
from dynamo.client.errors import DataLost
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.params import GetParams, PutParams, RingParams
from dynamo.core.admin import lag_reports
from dynamo.core.base import messages as m
from dynamo.core.base import reports
from dynamo.core.base.spaces import OBJECTS, RING
from dynamo.core.cluster.ring import full_key, partition_of, storage_key
from dynamo.core.quorum.levels import quorum
from dynamo.sim.checkers.availability import has_tiny_tables, settle_ms
from dynamo.sim.clients.caller import Caller
from dynamo.sim.cluster.checked_world import CheckedWorld
from dynamo.sim.hardware.network import across

FAULTS_MAX = 3
PARTITIONS_MAX = 8  # called at each stable point
CALL_MS, CALL_TRIES = 500, 3
POLL_MS = 100
GET, PUT, STRICT_PUT = "get", "put", "put without fallback nodes"


class Call(NamedTuple):
    """A request of one kind, from one site, for any key of a partition."""

    kind: str
    site: str
    partition: int


class Drill:
    """One drill on a converged world. A recovery may take `limit_ms`."""

    def __init__(self, world: CheckedWorld, limit_ms: int) -> None:
        self._world, self._limit_ms = world, limit_ms
        self._rng = random.Random(f"{world.seed}/drill")
        self._numbers = count()
        self._written: list[tuple[int, str, bytes]] = []  # when, in which site, and the key
        ring = self._read_ring(limit_ms)
        assert ring is not None, "a converged ring responds"
        self._ring = ring
        self._has_changed = False
        self._pushed_rows = self._count_pushed_rows()

    def run(self) -> None:
        """Inject the faults, check the claims after each, and then recover."""
        world = self._world
        world.judges = []
        for host in world.hosts.values():
            host.limit(0, 0)
        self._check_calls()
        for _ in range(self._rng.randint(1, FAULTS_MAX)):
            self._inject_fault()
            self._check_calls()
        self._check_stop_guard(self._rng.choice(list(self._ring.nodes)))
        world.heal()
        if not self._poll(self._limit_ms, until_recovered=True):
            sentence = self._health(self._survey()).sentence
            self._report_violation("I31", f"a healed ring reports: {sentence}", partitions=())

    def _inject_fault(self) -> None:
        world, network = self._world, self._world.network
        name = self._rng.choice(list(self._ring.nodes))
        site = network.in_site(network.site_of(name), self._ring.nodes)
        kinds = ["kill", "wipe", "fill disk", "crash site"]
        kind = self._rng.choice(kinds + ["cut off site", "wipe site"] * self._ring.is_multi_site)
        names = [name] if kind == "wipe" else site
        disks = [world.hosts[x].disk for x in self._ring.nodes if x not in names]
        if kind.startswith("wipe") and not any(x.peek(RING, b"confirmed") == b"" for x in disks):
            kind = "crash site"  # only an operator can recover a ring whose state is on no disk
        world.record("fault", f"drill: {kind}", name)
        if kind == "kill":
            world.kill(name)
        elif kind == "fill disk":
            world.hosts[name].disk.disk_full = True
        elif kind == "cut off site":
            network.cut(across([site, [x for x in world.hosts if x not in site]]), False)
        else:
            for each in names:
                world.lose_power(each, 0) if kind == "crash site" else world.wipe(each)
            for each in names:
                world.start(each)
        self._poll(settle_ms(world.config))

    def _read_ring(self, timeout_ms: int) -> Topology | None:
        request = Op(m.Ring, b"", self._world.now_ms + timeout_ms, RingParams(site=m.ALL_SITES))
        submit(self._world, self._rng, [("", request)])
        return request.response and Topology.of(request.response)

    def _follow_ring(self) -> None:
        """Read the ring again if it has ever changed, since members depart after the last move."""
        self._has_changed |= any(map(self._is_moving, range(self._ring.partitions)))
        if self._has_changed:
            self._ring = self._read_ring(CALL_MS) or self._ring

    def _is_moving(self, partition: int) -> bool:
        """Whether a partition is being transferred, or has moved since the ring was last read."""
        ownership = self._world.census.table.ownerships[partition]
        known = self._ring.owners[partition]
        return bool(ownership.next) or sorted(ownership.current) != sorted(known)

    # --- claims -----------------------------------------------------------------------------------

    def _survey(self) -> Survey:
        replies = self._ask(reports.STATUS)
        for name, host in self._world.hosts.items():
            if host.node and name in replies:  # its last step may be a while ago
                replies[name]["lag"] = host.node.components.site_lag.report(
                    host.clock(self._world.now_ms)
                )
        return Survey(self._ring, replies)

    def _health(self, survey: Survey) -> Verdict:
        return verdict(CheckInput(survey, Membership(self._ask(reports.MEMBERS), None, [])))

    def _ask(self, what: str) -> dict[str, Any]:
        nodes = {name: self._world.hosts[name].node for name in self._ring.nodes}
        return {
            name: node.components.inspection.handlers[what]()
            for name, node in nodes.items()
            if node
        }

    def _claims(self, survey: Survey) -> dict[Call, bool]:
        """Return whether each get and put should succeed, according to `health --without`."""
        claims = {}
        for part in survey.by_site().values():
            site = self._world.network.site_of(next(iter(part.ring.nodes), ""))
            if part.serves_clients:
                unreadable = part.unreadable_partitions(part.ring.r)
                unwritable = part.unwritable_partitions(part.ring.w)
                for partition in range(min(PARTITIONS_MAX, self._ring.partitions)):
                    claims[Call(GET, site, partition)] = partition not in unreadable
                    claims[Call(PUT, site, partition)] = partition not in unwritable
        return claims

    def _check_calls(self) -> None:
        """Compare the claims with real calls, unless a replica syncs in the meantime."""
        self._follow_ring()
        survey = self._survey()
        claims, health = self._claims(survey), self._health(survey)
        results = self._call(claims)
        if self._claims(self._survey()) != claims:
            return
        self._world.mark("availability claim checked" if all(claims.values()) else "alarm checked")
        for call, claim in claims.items():
            if claim != results[call]:
                text = f"{call} is predicted to {'succeed' if claim else 'fail'}"
                self._report_violation("I29", text, [call.partition])
        is_served = all(results.values())
        if ALL_SERVED in health.sentence and not is_served:
            self._report_violation("I29", f"calls fail, but health reports: {health.sentence}")
        is_complete = self._ring.partitions <= PARTITIONS_MAX
        if is_complete and is_served == (health.level == CRITICAL):
            outcome = "all calls succeed" if is_served else "calls fail"
            self._report_violation(
                "I29", f"{outcome}, but health is {health.level}: {health.sentence}"
            )

    def _check_stop_guard(self, name: str) -> None:
        """Stop a node. The guard must have refused exactly if that makes calls fail."""
        self._follow_ring()
        survey, refusal = self._survey(), ""
        claims = self._claims(survey)
        try:
            drain.check_safe_to_stop(survey, name)
        except Refused as error:
            refusal = str(error)
        claims |= {call._replace(kind=STRICT_PUT): True for call in claims}
        working = {call: True for call, is_ok in self._call(claims).items() if is_ok}
        if name not in survey.replies or survey.unsynced() != self._survey().unsynced():
            return
        self._world.kill(name)
        replicas = self._ring.owners
        self._poll(settle_ms(self._world.config))
        if self._ring.owners != replicas:
            return  # the guard evaluated another ring
        broken = [call for call, is_ok in self._call(working).items() if not is_ok]
        unsynced_before = {x: ids for x, ids in survey.unsynced().items() if x != name}
        if refusal and unsynced_before != self._survey().unsynced():
            return  # a replica has synced since, which the guard could not count on
        self._world.mark("unsafe stop checked" if refusal else "safe stop checked")
        if broken and not refusal:
            text = f"{name} is reported safe to stop, but then {broken[0]} fails"
            self._report_violation("I30", text, [broken[0].partition])
        elif refusal and not broken and self._ring.partitions <= PARTITIONS_MAX:
            self._report_violation(
                "I30", f"no call fails without {name}, but the guard says: {refusal}"
            )

    def _poll(self, for_ms: int, until_recovered: bool = False) -> bool:
        """Check the claims about replicas as time passes. Return whether it ended early."""
        world = self._world
        until_ms = world.now_ms + for_ms
        while world.now_ms < until_ms:
            world.run_until(world.now_ms + POLL_MS)
            self._follow_ring()
            survey = self._survey()
            health = self._health(survey)
            self._check_replicas(health.level == HEALTHY, lag_reports.combined(survey.replies))
            # Quarantined and lost keys remain findings until an operator acts.
            is_corrupt = any(reply["corrupt"] for reply in survey.replies.values())
            is_permanent = is_corrupt or survey.set_aside or permanent_losses(survey)
            if until_recovered and (health.level == HEALTHY or is_permanent):
                return True
        return False

    def _count_pushed_rows(self) -> int:
        return sum(x.node.stats["exchange_pushed"] for x in self._world.hosts.values() if x.node)

    def _check_replicas(self, is_healthy: bool, bounds: dict[tuple[str, str], int]) -> None:
        world = self._world
        before, self._pushed_rows = self._pushed_rows, self._count_pushed_rows()
        if self._pushed_rows > before:
            is_healthy = False  # a walk ends when it has sent its rows, which are still in flight
        for at_ms, site, key in self._written if is_healthy or bounds else ():
            age_ms, row = world.now_ms - at_ms, storage_key(key, self._ring.partitions)
            partition = partition_of(key, self._ring.partitions)
            replicas = self._ring.owners[partition]
            holders = [x for x in replicas if world.hosts[x].disk.peek(OBJECTS, row)]
            text = f"{key!r}, written in {site or 'the ring'} at {at_ms}, is only on {holders}"
            if is_healthy and holders and age_ms > CALL_MS and len(holders) < len(replicas):
                self._report_violation(
                    "I31", f"the ring is reported healthy, but {text}", [partition]
                )
            for (source, target), bound_ms in bounds.items():
                holding, wanted = (world.network.in_site(target, x) for x in (holders, replicas))
                is_due = (
                    source == site and age_ms > bound_ms and world.network.in_site(site, holders)
                )
                if is_due and len(holding) < quorum(len(wanted)):
                    claim = f"the lag to {target} is {bound_ms} ms"
                    self._report_violation("I26", f"{claim}, but {text}", [partition])

    def _report_violation(
        self, number: str, text: str, partitions: Sequence[int] | None = None
    ) -> None:
        """Report a wrong claim about these partitions, or about all, unless one is moving."""
        partitions = range(self._ring.partitions) if partitions is None else partitions
        if not any(map(self._is_moving, partitions)):
            self._world.oracle.accuse(number, b"", f"at {self._world.now_ms} in the drill, {text}")

    # --- calls ------------------------------------------------------------------------------------

    def _call(self, calls: dict[Call, bool]) -> dict[Call, bool]:
        """Return whether each call succeeds. Those that are expected to are retried."""
        results = dict.fromkeys(calls, False)
        for attempt in range(CALL_TRIES):
            due = [x for x in calls if not results[x] and (calls[x] or not attempt)]
            # The drill's own calls can overload a ring, so a retry runs alone if that is likely.
            is_alone = attempt and has_tiny_tables(self._world.config)
            for batch in [[call] for call in due] if is_alone else [due]:
                if is_alone:
                    self._await_idle()
                ops = {call: self._op(call) for call in batch}
                submit(self._world, self._rng, [(call.site, op) for call, op in ops.items()])
                for call, op in ops.items():
                    # A lost range has replicas that respond, and a finding of its own.
                    results[call] = op.response is not None or isinstance(op.error, DataLost)
                    if op.response is not None and call.kind != GET:
                        self._written.append((op.ended_ms, call.site, op.key))
        return results

    def _await_idle(self) -> None:
        """Wait for earlier puts, which stay in flight while a replica does not store them."""
        world = self._world
        nodes = [host.node for host in world.hosts.values() if host.node]
        until_ms = world.now_ms + self._limit_ms
        while world.now_ms < until_ms and any(node.operations.pending for node in nodes):
            world.run_until(world.now_ms + 10)

    def _op(self, call: Call) -> Op:
        """Return a request for a new key, which no hint can serve."""
        keys = (full_key(b"drill", b"%d" % number) for number in self._numbers)
        key = next(x for x in keys if partition_of(x, self._ring.partitions) == call.partition)
        deadline_ms = self._world.now_ms + CALL_MS
        if call.kind == GET:
            return Op(m.Get, key, deadline_ms, GetParams(flags=m.SLOPPY))
        flags = m.SLOPPY if call.kind == PUT else 0
        return Op(m.Put, key, deadline_ms, PutParams(flags=flags, payload=b"drill"))


def submit(world: CheckedWorld, rng: random.Random, ops: list[tuple[str, Op]]) -> None:
    """Run operations, each in a client of its site, until all have ended."""
    for site, op in ops:
        name = f"drill-{site}"
        caller = world.clients.get(name) or Caller(name, world, rng, site=site)
        assert isinstance(caller, Caller)
        caller.submit(op, lambda _: None)
        world.attend(caller)
    while not all(op.done for _, op in ops):
        world.run_until(world.now_ms + 10)
