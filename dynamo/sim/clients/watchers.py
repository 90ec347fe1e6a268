"""Runs production watches on the keys and groups that other clients write, and checks them (I19).

monotonic   no state repeats the last, lacks a delivered write, or restores a replaced value
latest      at rest, each watch reaches the replicas' state well before its periodic reread
not silent  a watch that is cut off from all nodes raises an error
"""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from operator import itemgetter
from typing import Any, NamedTuple

from dynamo.client.calls.call_context import ValueCoder
from dynamo.client.calls.scan import ScannedKey
from dynamo.client.errors import DynamoError
from dynamo.client.options import Options
from dynamo.client.protocol.op import Op
from dynamo.client.watching.watcher import Steps, Watcher
from dynamo.core.base import messages as m
from dynamo.core.base import sort_keys
from dynamo.core.base.spaces import OBJECTS
from dynamo.core.cluster import ring
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES, intact
from dynamo.sim.checkers.availability import CLOCK_RECOVERY_MS
from dynamo.sim.checkers.exemptions import Exemption
from dynamo.sim.checkers.history import OK, Seen, Write
from dynamo.sim.checkers.oracle import uid_of
from dynamo.sim.clients.call_contexts import SimulatedCalls
from dynamo.sim.clients.caller import Caller
from dynamo.sim.clients.client_profiles import ClientProfile
from dynamo.sim.clients.groups import HEADS, NUMBERS
from dynamo.sim.clients.process import Process
from dynamo.sim.cluster.checked_world import CheckedWorld
from dynamo.sim.hardware.network import Frame

TIMEOUT_MS = 200
PROMPT_MS = 400  # to deliver the latest state in a run without faults
RECOVERY_MS = 10_000  # to notice a lost WAIT, subscribe again and read
DISCONNECT_EVERY = 8  # seeds; the check takes several simulated seconds


class Undecoded(ValueCoder):
    """The codec of a simulated watch, which checks payloads."""

    def encode(self, key: Any, value: bytes) -> bytes:
        return value

    def decode(self, key: Any, payload: bytes) -> bytes:
        return payload


class Delivered(NamedTuple):
    """The last state of one key, and all writes that its states have included or covered."""

    response: m.GetOk | None = None
    uids: tuple[str, ...] = ()
    seen: Seen = 0


class WatchClient(Caller):
    """A client with one watch, which it consumes at varying speed and sometimes cancels."""

    world: CheckedWorld

    def __init__(self, number: int, world: CheckedWorld) -> None:
        rng = random.Random(f"{world.seed}/watcher/{number}")
        sites = list(dict.fromkeys(map(world.network.site_of, world.hosts)))
        super().__init__(f"w{number}", world, rng, site=sites[number % len(sites)])
        head = rng.choice(HEADS)
        keys = [head + sort_keys.encode(number) for number in NUMBERS]
        topic = rng.choice(keys) if number % 3 == 2 else head
        self.delivered = {key: Delivered() for key in keys if topic in (key, head)}
        self.errors = 0
        self.unheard: list[str] = []  # nodes whose responses are dropped
        options = Options(r=number % 2, timeout_ms=TIMEOUT_MS)
        calls = SimulatedCalls(self, Process(ClientProfile({}), rng), options, Undecoded())
        calls.group_prefix = head
        self._watcher = Watcher(calls, topic, None, TIMEOUT_MS)
        self._flow: Steps | None = None
        self._in_flight: dict[Op, None] = {}
        self._finished: list[Op] = []
        world.at(world.now_ms + rng.randrange(500), self._fetch)

    def receive(self, now_ms: int, frame: Frame) -> None:
        if frame.sender not in self.unheard:
            super().receive(now_ms, frame)

    def disturb(self, until_ms: int, cuts: bool) -> None:
        """Until `until_ms`, cancel the wait at random times and, with `cuts`, lose responses."""
        world, rng = self.world, self.rng
        self.unheard = []
        if world.now_ms < until_ms:
            if cuts and rng.random() < 0.5:
                self.unheard = [name for name in world.hosts if rng.random() < 0.4]
            if self._flow is not None:
                self._pause()
            at_ms = min(world.now_ms + rng.randrange(1, 600), until_ms)
            world.at(at_ms, self.disturb, until_ms, cuts)

    def stop(self) -> None:
        self._watcher.close()
        self._pause()

    def _fetch(self) -> None:
        if not self._watcher.closed:
            now_ms = self.world.now_ms
            self._flow = self._watcher.fetch(self.rng.choice((None, now_ms, now_ms + 300)))
            self._advance(self._flow.__next__)

    def _advance(self, step: Callable[[], list[Op]]) -> None:
        try:
            for op in step():
                self._in_flight[op] = None
                self.submit(op, self._on_finished)
        except StopIteration:
            self._pause()
        except DynamoError as error:
            self.errors += 1
            self.world.mark(f"watch raised {type(error).__name__}")
            self._pause()
        self.world.attend(self)

    def _on_finished(self, op: Op) -> None:
        if op in self._in_flight:
            del self._in_flight[op]
            self._finished.append(op)
            self.world.at(self.world.now_ms, self._resume)

    def _resume(self) -> None:
        if self._flow is not None and self._finished:
            finished, self._finished = self._finished, []
            self._advance(partial(self._flow.send, finished))

    def _pause(self) -> None:
        """Cancel what is in flight, as the drivers do, and consume the states that are ready."""
        abandoned, self._in_flight, self._finished, self._flow = self._in_flight, {}, [], None
        for op in abandoned:
            self.give_up(op)
        while self._watcher.ready:
            self._check(self._watcher.ready.popleft())
        self.world.at(self.world.now_ms + self.rng.choice((1, 1, 5, 80)), self._fetch)

    def _check(self, item: ScannedKey) -> None:
        oracle, key, response = self.world.oracle, item.full, item.response
        self.world.mark("watch delivered a state")
        last = self.delivered[key]
        what = f"the watch of {self.name} at {self.world.now_ms}"
        uids = oracle.payloads(key, response.values, f"to {what}")
        seen = oracle.shown(key, uids, self.world.now_ms, few=True)
        self.delivered[key] = Delivered(response, tuple(uids), last.seen | seen)
        before = last.response
        if before and (before.context, before.values) == (response.context, response.values):
            oracle.accuse("I19", key, f"{what} repeats the state {uids}")
        history = oracle.of(key)
        for write in history.of(last.seen):
            if write.uid in uids and write.uid not in last.uids:
                later = [x for x in history.writes if x.kept and write.bit & x.past]
                text = f"{what} restores {write}: {last.uids}, then {uids}"
                oracle.accuse("I19", key, text, unless=self._exemption(write, later))
        for write in oracle.missing(key, last.seen, seen):
            text = f"{what} lacks {write}: {last.uids}, then {uids}"
            oracle.accuse("I19", key, text, unless=self._exemption(write, [write]))

    def _exemption(self, write: Write, missing: list[Write]) -> Exemption | None:
        """Return the exemption for restoring or lacking a write, if `missing` may be gone."""
        world, oracle = self.world, self.world.oracle
        if write.attempts > 1 or write.needs_put_id:
            return Exemption.RESENT_PUT
        members = [name for name in world.hosts if world.census.inside(name)]
        for other in missing:
            is_lost = oracle.loss_ms >= other.begun_ms and (other.frail or other.status != OK)
            if is_lost or not world.acks.holders(other, members):
                return oracle.absence_exemption()
        return None


class WatchClients:
    """All watches of one run."""

    def __init__(self, world: CheckedWorld, count: int, load_ms: int, is_faultless: bool) -> None:
        self._world = world
        self._is_faultless = is_faultless
        self._all = [WatchClient(number, world) for number in range(count)]
        for client in self._all:
            client.disturb(world.now_ms + load_ms, not is_faultless)

    def check(self) -> None:
        """Check the watches of a ring at rest, and stop them."""
        world = self._world
        replicas = world.census.owners
        for client in [x for x in self._all if not world.network.in_site(x.site, replicas)]:
            client.stop()  # its site was retired or destroyed
            self._all.remove(client)
        if not self._all:
            return
        clock_recovery_ms = max(0, world.thawed_ms + CLOCK_RECOVERY_MS - world.now_ms)
        self._run_while(
            self._outdated, PROMPT_MS if self._is_faultless else RECOVERY_MS + clock_recovery_ms
        )
        for key, text in self._outdated():
            world.oracle.accuse("I19", key, text)
        if self._is_faultless and any(client.errors for client in self._all):
            world.oracle.accuse("I19", b"", "a watch raised an error in a run without faults")
        if not world.seed % DISCONNECT_EVERY:
            for client in self._all:
                client.unheard, client.errors = list(world.hosts), 0
            self._run_while(self._silent, RECOVERY_MS)
            for name in self._silent():
                world.oracle.accuse("I19", b"", f"{name} is cut off, but its watch raises no error")
        for client in self._all:
            client.stop()

    def _run_while(self, pending: Callable[[], object], limit_ms: int) -> None:
        until_ms = self._world.now_ms + limit_ms
        while pending() and self._world.now_ms < until_ms:
            self._world.run_until(self._world.now_ms + 100)

    def _silent(self) -> list[str]:
        return [client.name for client in self._all if not client.errors]

    def _outdated(self) -> list[tuple[bytes, str]]:
        return [
            (key, f"the watch of {client.name} stays at {last.uids}; the replicas have {stored}")
            for client in self._all
            for key, last in client.delivered.items()
            if (stored := self._stored(key)) and sorted(last.uids) not in stored
        ]

    def _stored(self, key: bytes) -> list[list[str]]:
        """The live values on each replica's disk, also without those that have expired before.

        If most clocks go back, replicas show an expired value again, but a watch must not.
        """
        world, states = self._world, []
        storage_key = ring.storage_key(key, world.config.partitions)
        for name in world.table.owners(ring.partition_of(key, world.config.partitions)):
            node, record = (
                world.hosts[name].node,
                world.hosts[name].disk.peek(OBJECTS, storage_key) or b"",
            )
            if (
                node is None
                or storage_key in node.replica.missing
                or (record and not intact(storage_key, record))
            ):
                continue
            live = node.components.visibility.live_values(dvv.decode(record[CHECKSUM_BYTES:]))
            overdue = sorted(filter(self._is_overdue, live), key=itemgetter(dvv.EXPIRES_MS))
            for count in range(len(overdue) + 1):
                shown = [value for value in live if value not in overdue[:count]]
                states.append(sorted(uid_of(payload) for *_, payload in shown))
        return states

    def _is_overdue(self, value: dvv.Value) -> bool:
        """Whether a value has outlived its ttl in true time."""
        _, _, stamp_ms, expires_ms, payload = value
        age_ms = self._world.now_ms - self._world.oracle.writes[uid_of(payload)].begun_ms
        return bool(expires_ms) and age_ms > expires_ms - stamp_ms
