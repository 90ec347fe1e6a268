"""Simulated clients that run concurrent operations and track what they have observed.

Each client uses the production engine and context caches. It has several *lanes* that each run
actions in sequence (see `actions`), so its calls overlap. Every written value is unique and
identifies its write. A client remembers which writes each context that it has received covers.

A lane is a generator. It yields either operations, which it gets back when they finish, or a time
to wait. `calls` runs the production calls that way, so an action reads like ordinary code:

    if (yield from get(client, key)):
        yield from put(client, key, AUTO)

A `loner` is the only writer of its key and uses strict quorums. Under any fault, each of its reads
must return its last write and no other acknowledged value.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Generator, Sequence
from contextlib import nullcontext
from itertools import accumulate
from math import fsum
from typing import NamedTuple

from dynamo.client.errors import DynamoError
from dynamo.client.protocol.op import PAUSE, Op
from dynamo.core.base import messages as m
from dynamo.core.base.messages import Message
from dynamo.core.cluster.ring import partition_of
from dynamo.core.quorum.levels import quorum
from dynamo.core.values.context import split
from dynamo.sim.checkers.exemptions import Exemption
from dynamo.sim.checkers.history import FAIL, INFO, OK, UNSENT, Write, bits_of
from dynamo.sim.checkers.history import Seen as Bits
from dynamo.sim.checkers.oracle import uid_of
from dynamo.sim.clients.caller import Caller, Ended
from dynamo.sim.clients.client_profiles import OWN_LEVELS, ClientProfile, Levels, strict, vary
from dynamo.sim.clients.process import Process
from dynamo.sim.cluster.checked_world import CheckedWorld
from dynamo.sim.hardware.machine import NEVER_MS
from dynamo.sim.hardware.network import Frame

__all__ = [
    "OWN_LEVELS",
    "Caller",
    "ClientProfile",
    "Ended",
    "KnownState",
    "Lane",
    "Levels",
    "PutResult",
    "SimClient",
    "strict",
]

CODEC = b"\x00"  # the first byte of a payload is the client's codec tag
EMPTY_BYTES = 12  # size of a sealed context for a key with no history
CONTEXTS_KEPT = 4  # contexts of a key that a client may still use

# A lane yields operations to wait for, or a delay in milliseconds.
Lane = Generator[list[Op] | int]


class Cancelled(DynamoError):
    """Ends the flow of an operation that its client has cancelled."""


class KnownState(NamedTuple):
    """A client's view of a key: a context, what it covers, and the values that came with it."""

    context: bytes
    seen: Bits
    payloads: list[bytes]


class PutResult(NamedTuple):
    """The outcome of a put, and what the client learned from its response."""

    write: Write
    status: str
    conflict: bool
    known: KnownState | None  # from the response, including any siblings


BLANK = KnownState(b"", 0, [])


def _is_call(op: Op) -> bool:
    """Whether an operation is one of the application's, rather than part of a scan."""
    return op.batch_entry is None or op.waiter is not None


class LoadPacer:
    """Keeps the combined rate of all clients' puts and gets steady.

    Actions take one to twelve operations, crashed clients restart, and clients stall on silent
    nodes, so pacing uses the total started so far. Scan requests are not counted.
    """

    def __init__(self, began_ms: int, each_ms: Sequence[int]) -> None:
        self.clients = len(each_ms)  # paced clients; the others are only counted
        self.begun = 0
        self._began_ms = began_ms
        self._per_ms = fsum(1 / ms for ms in each_ms)

    def behind(self, now_ms: int) -> float:
        """How many operations each of the clients is behind, or ahead if negative."""
        return ((now_ms - self._began_ms) * self._per_ms - self.begun) / self.clients


class SimClient(Caller):
    """One application: chooses actions, tracks contexts and reports to the oracle."""

    world: CheckedWorld

    def __init__(
        self,
        name: str,
        profile: ClientProfile,
        world: CheckedWorld,
        rng: random.Random,
        until_ms: int,
    ) -> None:
        super().__init__(name, world, rng, profile.via, profile.site)
        self.profile = profile
        self.counts = {OK: 0, FAIL: 0, INFO: 0}
        self.oracle = world.oracle
        self.last = ""  # loner: its last write, if that was acknowledged
        self.until_ms = until_ms
        self._seen: dict[tuple[bytes, bytes], Bits] = {}  # (key, context) -> what it covers
        self._kept: dict[bytes, list[KnownState]] = {}  # recent views of each key, newest last
        # Key -> the coordinator, what was read and written through it, and since when.
        self._via_coordinator: dict[bytes, tuple[str, Bits, int]] = {}
        # The uid of an auto put not yet sent -> its context.
        self._unsent_contexts: dict[str, bytes] = {}
        self._sibling_free_contexts: set[tuple[bytes, bytes]] = set()  # (key, context)
        self.process = Process(profile, rng)
        self._serial = 0
        self._action_count = 0
        self.names = list(profile.weights)  # its actions
        self.limits = list(accumulate(profile.weights.values()))
        self.pace = LoadPacer(0, [profile.pace_ms or 1])
        self._busy = 0  # running lanes
        self._forks: dict[Lane, None] = {}  # additional lanes, which end with their action
        self._more = 0  # actions still to start in the current group (see `ClientProfile.together`)
        self._next: Callable[[SimClient], Lane] | None = None
        self._due: list[tuple[int, Lane | None]] = []  # sleeping lanes; None: one between actions
        self._due_ms = NEVER_MS  # the earliest of them
        self.gone = False

    def begin(self, at_ms: int, act: Callable[[SimClient], Lane]) -> None:
        """Start acting at `at_ms`; `act` chooses what a lane does next."""
        self._next = act
        lanes = 1 if self.profile.pace_ms else self.profile.lanes
        for i in range(lanes):
            self._sleep(at_ms + i, None)
        self.world.attend(self)

    def inherit(self, other: SimClient) -> None:
        """Continue the counters of the application's previous process."""
        self._action_count = other._action_count
        self.pace = other.pace

    def quit(self) -> None:
        """Crash this application, discarding its state and pending responses."""
        self.gone = True
        for op in reversed(list(self._ended)):  # so that no queued call is admitted
            self.give_up(op)
            if op.kind == m.Put:
                self.oracle.end_write(self.oracle.writes[op.waiter], INFO, self.world.now_ms)
            if _is_call(op):
                self.counts[INFO] += 1
        self._due.clear()
        self._due_ms = NEVER_MS

    # --- lanes ----------------------------------------------------------------------------------

    def wake(self, now_ms: int) -> None:
        super().wake(now_ms)
        self._resume_due(now_ms)

    def _resume_due(self, now_ms: int) -> None:
        """Resume the lanes whose sleep has ended."""
        if self._due_ms > now_ms:
            return
        sleeping, self._due, self._due_ms = self._due, [], NEVER_MS
        due = []
        for at_ms, lane in sleeping:
            if at_ms <= now_ms:
                due.append(lane)
            else:
                self._sleep(at_ms, lane)
        with self.grouping() if self.profile.groups_calls else nullcontext():
            for lane in due:
                self._resume(lane)

    def fork(self, lane: Lane, delay_ms: int) -> None:
        """Run part of an action concurrently with the rest."""
        lane = self.process.as_same_caller(lane)
        self._forks[lane] = None
        self._sleep(self.world.now_ms + delay_ms, lane)

    def _sleep(self, until_ms: int, lane: Lane | None) -> None:
        self._due.append((until_ms, lane))
        if until_ms < self._due_ms:
            self._due_ms = until_ms

    def next_due_ms(self) -> int:
        due_ms = self.engine.next_due_ms()
        return due_ms if due_ms < self._due_ms else self._due_ms

    def _resume(self, lane: Lane | None) -> None:
        if lane is None:
            lane = self._start()
            if lane is None:
                return
        wanted = next(lane, None)
        if self.gone:
            return  # this lane ended the client
        if wanted is None and lane in self._forks:
            del self._forks[lane]
        elif wanted is None:
            self._busy -= 1
            if not self.profile.pace_ms:
                self._wait(self.profile.think_ms)
        elif isinstance(wanted, int):
            self._sleep(self.world.now_ms + wanted, lane)
        else:
            self._execute(wanted, lane)

    def _start(self) -> Lane | None:
        """Return the next action, if one is due."""
        profile = self.profile
        over = self.world.now_ms >= self.until_ms or bool(
            profile.acts and self._action_count >= profile.acts
        )
        if self.gone or over or self._next is None:
            return None
        if profile.pace_ms:
            if not self._more:
                # Like a web page that is assembled from several keys.
                self._more = profile.together
                self._wait(self._pace_ms())
            self._more -= 1
            if self._more:
                self._sleep(self.world.now_ms, None)
            if self._busy >= profile.lanes:
                self.world.mark("all lanes busy")
                return None
        self._action_count += 1
        self._busy += 1
        return self.process.as_any_caller(self._next(self))

    def _pace_ms(self) -> int:
        """Return the delay before the next action that keeps the target rate."""
        behind = self.pace.behind(self.world.now_ms)
        return int(self.profile.pace_ms * min(max(self.profile.together - behind, 0), 20))

    def _wait(self, mean_ms: int) -> None:
        self._sleep(self.world.now_ms + 1 + int(mean_ms * 2 * self.rng.random()), None)

    def _execute(self, ops: list[Op], lane: Lane) -> None:
        left = len(ops)

        def ended(op: Op) -> None:
            nonlocal left
            left -= 1
            if not left:
                # Resume in a separate turn, because an operation may finish during submission.
                self._sleep(self.world.now_ms, lane)

        for op in ops:
            self._send(op, ended)

    def _send(self, op: Op, ended: Ended) -> None:
        oracle, now_ms = self.oracle, self.world.now_ms
        self._serial += 1
        self.pace.begun += _is_call(op)
        op.pin = op.pin or self.profile.via  # where the engine sends it, for the checkers
        number = (self.name, self._serial)
        # A pause that is already over still takes one turn.
        oracle.begin(number, op, max(op.deadline_ms, now_ms + (op.kind is PAUSE)))
        if op.kind is m.Put and not (write := oracle.writes[op.waiter]).requests:
            write.scope = UNSENT if self.is_displaced else self.scope(op.params.sites)
            write.frail |= self.level(op.params.w, self.world.config.w) < self._default_w
            if op.ticket is not None and op.mode == m.AUTO:
                self._unsent_contexts[write.uid] = op.context

        def end(op: Op) -> None:
            oracle.end(number, self.world.now_ms)
            if op.ticket is not None:
                self._note_sibling_free(op)
            if op.sent > 1:
                self.world.mark("op took several attempts")
            for answered in self.world.on_answer:
                answered(self, op)
            ended(op)

        self.submit(op, end)
        is_cancellable = op.kind in (m.Put, m.Get) and _is_call(op)
        if self.profile.hasty and is_cancellable and self.rng.random() < self.profile.hasty:
            self.world.at(now_ms + self.rng.randrange(1, 40), self._cancel, op)

    def _register_put(self, op: Op) -> None:
        self.world.uids[op.put_id] = op.waiter

    def _note_sibling_free(self, op: Op) -> None:
        """Let the next queued writer of a key continue from a put that left no siblings."""
        if op.response is not None and isinstance(op.response, m.PutOk) and not op.response.values:
            covered = self._covered(self.oracle.writes[op.waiter], op.response)
            self.note_context(op.key, op.response.context, covered)
            self._sibling_free_contexts.add((op.key, op.response.context))

    def _covered(self, write: Write, response: m.PutOk) -> Bits:
        """Return what the context of a put's response covers, apart from any siblings."""
        if not response.overwritten:
            return write.bit | write.past
        self.world.mark("put overwritten" if write.requests else "put overwritten in its client")
        # Like a conflict, this discards its context, unless another attempt was stored with it.
        self.oracle.further(write, 0, (), write.attempts > 1, 0)
        self.oracle.of(write.key).perhaps |= write.bit
        return bits_of([write, *self.world.acks.overwriters(write, response.context)])

    def _cancel(self, op: Op) -> None:
        if not op.done:
            self.world.mark("given up by its client")
            self.give_up(op)
            op.error = Cancelled(maybe_applied=op.kind is m.Put)
            self.world.attend(self)

    def cancels(self, ops: list[Op]) -> bool:
        """Whether a call is cancelled, during these operations or before it gets their results."""
        if self.profile.hasty and self.rng.random() < self.profile.hasty:
            self.world.mark("call cancelled between its operations")
            return True
        return any(isinstance(op.error, Cancelled) for op in ops)

    # --- endpoint interface ---------------------------------------------------------------------

    def take_outgoing(self) -> list[tuple[str, list[Message]]]:
        frames = super().take_outgoing()
        for node, messages in frames:
            if self.profile.via not in ("", self.world.clones.names.get(node, node)):
                self.oracle.accuse("I21", b"", f"{self.name} bypasses its via node to ask {node}")
            for message in messages:
                if isinstance(message, m.Put):
                    self._note_attempt(message, node)
        return frames

    def _note_attempt(self, put: m.Put, node: str) -> None:
        write = self.oracle.writes[self.world.uids[put.put_id]]
        write.attempts = max(write.attempts, put.attempt + 1)
        write.requests += 1
        if self._unsent_contexts.pop(write.uid, put.context) != put.context:
            self.world.mark("auto put goes on from the one before")
            if (write.key, put.context) not in self._seen:  # the engine read it (`first_calls`)
                history = self.oracle.of(write.key)
                history.perhaps |= bits_of(history.writes) & ~write.bit
            elif (write.key, put.context) in self._sibling_free_contexts:
                # Siblings would be unread.
                self.oracle.further(write, self.covered_by(write.key, put.context), (), False, 0)
        self.world.watch_put(self.name, write, put)
        receiver = self.world.at_home(self.world.clones.fronts.get(node, node))
        self.world.overwrites.on_sent(write, put, receiver)

    def receive(self, now_ms: int, frame: Frame) -> None:
        super().receive(now_ms, frame)
        if self._due_ms <= now_ms:
            self.wake(now_ms)

    # --- reading --------------------------------------------------------------------------------

    @property
    def copies(self) -> int:
        """The most replicas that a key can have in one site during this run.

        A numeric level that is a quorum of these is one whenever the request is served.
        """
        return min(self.world.census.n_max, len(self.world.hosts))

    @property
    def _default_w(self) -> int:
        return self.level(0, self.world.config.w)

    def call_profile(self) -> ClientProfile:
        """Return the options of the next call, which usually are the client's own."""
        profile = self.profile
        if profile.varied and not profile.loner and self.rng.random() < profile.varied:
            self.world.mark("call with its own options")
            return vary(self.rng, profile, self.oracle.site_count > 1)
        return profile

    def spanning(self, levels: Levels) -> Levels:
        """Return these levels, which sometimes require other sites too."""
        if self.profile.spanning and self.rng.random() < self.profile.spanning:
            return levels._replace(sites=self.rng.choice((2, m.ALL)))
        return levels

    def levels(self, profile: ClientProfile | None = None) -> Levels:
        """Return the consistency levels for the next operation."""
        profile = profile or self.profile
        if not profile.mixed:
            return self.spanning(profile.levels)
        some = (0, 1, min(self.world.config.n, self.copies), m.QUORUM, m.ALL)
        choose = self.rng.choice
        return self.spanning(
            Levels(choose(some), choose(some), choose((0, 0, 0, m.QUORUM)), choose((0, 0, m.ALL)))
        )

    def level(self, asked: int, own: int) -> int:
        """Convert a consistency level to a number of replicas."""
        n = self.copies
        if asked == m.QUORUM:
            return quorum(n)
        return n if asked == m.ALL else min(asked or own or quorum(n), n)

    def read_through(self, key: bytes) -> tuple[str, Bits, int] | None:
        """Return a key's last coordinator, what was read and written through it, and since when."""
        return self._via_coordinator.get(key)

    def on_read(self, op: Op, before: tuple[str, Bits, int] | None) -> KnownState | None:
        """Check a finished get. `before` is the result of `read_through` when it began."""
        if op.response is None:
            self.counts[INFO if isinstance(op.error, Cancelled) else FAIL] += 1
            return None
        self.counts[OK] += 1
        response: m.GetOk = op.response
        levels = op.params
        context, now_ms, key = response.context, self.world.now_ms, op.key
        known, uids = self._learn(op, response.values, 0, response.acked)
        replica_count, scope = self.copies, self.scope(levels.sites)
        if levels.pr and self.overlaps(levels.pr, replica_count):
            self.oracle.strict_read(key, uids, op.started_ms, now_ms, scope)
            if self.last:
                self.oracle.lone_read(key, uids, self.last, now_ms, scope)
        elif (
            len(context) == EMPTY_BYTES
            and not response.degraded
            and self.overlaps(levels.r, replica_count)
        ):
            # The key never existed, according to R nodes that must each be synced (R4).
            self.oracle.strict_read(key, uids, op.started_ms, now_ms, scope)
        if before is not None and before[0] == op.coordinator:
            node, had, since_ms = before
            partition = partition_of(key, self.world.config.partitions)
            if self.world.hosts[node].lost_ms < since_ms and node in self.world.table.owners(
                partition
            ):
                self.oracle.session_read(self.name, key, uids, had, now_ms)
        host = self.world.hosts.get(op.coordinator)
        if host is None or host.disk.short_ms < op.started_ms:  # a full disk gets no read repair
            self._note_coordinator(key, op.coordinator, known.seen)
        return known

    def overlaps(self, r: int, copies: int) -> bool:
        """Whether R replicas overlap with those that acknowledged a strict write."""
        config = self.world.config
        w = max(quorum(copies), min(config.w or quorum(copies), copies))
        return self.level(r, config.r) + w > copies

    def _note_coordinator(self, key: bytes, node: str, seen: Bits) -> None:
        """Record that a replica's row has these writes, which only a disk loss can undo."""
        if node not in self.world.table.owners(partition_of(key, self.world.config.partitions)):
            return
        last, had, since_ms = self._via_coordinator.get(key, ("", 0, 0))
        if last != node or self.world.hosts[node].lost_ms >= since_ms:
            had = 0
        self._via_coordinator[key] = (node, had | seen, self.world.now_ms)

    def _learn(
        self, op: Op, values: list[tuple[int, bytes]], more: Bits, nodes: Sequence[str]
    ) -> tuple[KnownState, list[str]]:
        """Report a response from these nodes to the oracle, and keep its context."""
        key, context = op.key, op.response.context
        uids = self.oracle.payloads(key, values, f"to {self.name} at {self.world.now_ms}")
        self.oracle.unexpired(key, uids, op.started_ms)
        few = False
        if len(uids) > 1:
            self.world.mark("siblings seen" if len(uids) < 4 else "four siblings or more seen")
            few = len(nodes) < quorum(self.copies)
        self.note_context(key, context, self.oracle.shown(key, uids, self.world.now_ms, few) | more)
        payloads = [payload for _, payload, *_ in values]
        known = KnownState(context, self.covered_by(key, context), payloads)
        kept = self._kept.setdefault(key, [])
        kept.append(known)
        del kept[:-CONTEXTS_KEPT]
        return known, uids

    def kept(self, key: bytes) -> list[KnownState]:
        """Return this client's recent views of a key, oldest first."""
        return self._kept.get(key, [])

    def note_context(self, key: bytes, context: bytes, seen: Bits) -> None:
        """Record writes that a context covers."""
        if context:
            self._seen[key, context] = self._seen.get((key, context), 0) | seen

    def covered_by(self, key: bytes, context: bytes) -> Bits:
        """Return the writes that a context covers, according to the responses that had it."""
        covered = 0
        for part in split(context):
            covered |= self._seen.get((key, part), 0)
        return covered

    def check_session(self, get: Op, required: Bits) -> None:
        """Check that a session's read includes what the session had read or written (I6)."""
        world, oracle = self.world, self.oracle
        world.mark("read in a session")
        seen = oracle.seen(get.key, [uid_of(payload) for _, payload, *_ in get.response.values])
        for write in oracle.missing(get.key, required, seen):
            members = [name for name in world.hosts if world.census.inside(name)]
            exemption = Exemption.RESENT_PUT.when(oracle.may_return(write.uid))
            if not exemption and not world.acks.holders(write, members):
                exemption = oracle.absence_exemption()
            text = f"a session of {self.name} has seen {write}, and misses it at {world.now_ms}"
            oracle.accuse("I6", get.key, text, unless=exemption)

    # --- writing --------------------------------------------------------------------------------

    def new_uid(self) -> str:
        """Return the id for a new write."""
        self._serial += 1
        return f"{self.name}.{self._serial}"

    def record_outcome(self, op: Op, write: Write) -> str:
        """Report a put's outcome to the oracle, and return it."""
        enough = max(quorum(self.copies), self._default_w)
        strict = op.params.pw != 0 and self.level(op.params.pw, 0) >= enough
        now_ms, response = self.world.now_ms, op.response
        conflict = response is not None and isinstance(response, m.Conflict)
        status = OK
        if response is None or conflict:
            status = INFO if op.maybe_applied or isinstance(op.error, Cancelled) else FAIL
        self.counts[OK if conflict else status] += 1  # a conflict is a valid response
        write.frail |= isinstance(response, m.PutOk) and bool(response.degraded)
        self.oracle.end_write(write, status, now_ms, strict)
        return status

    def on_conflict(self, op: Op) -> KnownState:
        """Check the values with which a round of a put was refused."""
        self.world.mark("auto put refused")
        values = op.response.values
        is_unread = op.flags & (m.PLAIN | m.DELETE) and not op.flags & m.IF_SAME
        if op.params.omit & m.OMIT_CONFLICTING or (len(values) == 1 and is_unread):
            values = [(stamp, self.oracle.completed(payload)) for stamp, payload, *_ in values]
        return self._learn(op, values, 0, ())[0]

    def on_written(self, op: Op, write: Write) -> PutResult:
        """Report a put's outcome to the oracle, and learn from its acknowledgement."""
        response, status = op.response, self.record_outcome(op, write)
        if self.profile.loner:
            self.last = write.uid if status == OK and not write.delete else ""
        if op.error is not None:
            self.world.mark(f"answered {type(op.error).__name__}")
        if not isinstance(response, m.PutOk):
            return PutResult(write, status, response is not None, None)
        known = self._acknowledged(op, response, write)
        if response.own and not response.overwritten and op.mode != m.BLIND:
            self._learn_own_context(write, response)
        return PutResult(write, status, False, known)

    def _learn_own_context(self, write: Write, response: m.PutOk) -> None:
        """Record the context that replaces a put, but must leave its siblings (I35)."""
        own, oracle = write.bit | write.past, self.oracle
        self.note_context(write.key, response.own, own)
        if response.own == response.context:
            shown = oracle.seen(write.key, [uid_of(payload) for _, payload, *_ in response.values])
            for other in oracle.missing(write.key, shown, own):
                oracle.accuse("I35", write.key, f"the context of {write} alone covers {other}")

    def _acknowledged(self, op: Op, response: m.PutOk, write: Write) -> KnownState:
        past, values = self._covered(write, response), response.values
        known, uids = self._learn(op, values, past, response.acked)
        self._note_coordinator(op.key, op.coordinator, known.seen)
        if response.stand_ins:
            self.world.mark("acknowledged with stand-ins")
        if uids and not (write.delete or response.overwritten) and write.uid not in uids:
            # Another client read and replaced the value before its writer got the response.
            self.world.mark("superseded before acknowledged")
        return known

    def any_node(self) -> str:
        """Return a random node of this client's site, or of the first site; "" if it has none."""
        world = self.world
        site = self.site or world.network.site_of(world.census.founders[0].name)
        return self.rng.choice(world.network.in_site(site, world.hosts) or [""])

    def preferred_node(self) -> str:
        """Return the only node for the next get or put, or "" if the engine chooses."""
        return self.any_node() if self.profile.wandering else self.profile.pinned
