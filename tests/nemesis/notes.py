"""Records each request behind a client call, with the writes that its context covers.

A context is opaque. So each process remembers which values came with each context that it received.
A write with that context covers those values and, transitively, what they cover.
"""

from __future__ import annotations

import itertools
import threading
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import msgspec

from dynamo.client.drivers.asyncio_driver import AsyncioDriver
from dynamo.client.drivers.thread_driver import BlockingDriver
from dynamo.client.protocol.engine import Engine
from dynamo.client.protocol.first_calls import FirstCalls
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.outcomes import shown_key
from dynamo.client.protocol.queues import Queues
from dynamo.core.base import messages as m
from dynamo.core.base.omitted_payloads import only_counts_values
from dynamo.core.cluster.ring import split_key
from dynamo.core.values.context import peek, split
from dynamo.sim.checkers.crdts import BUCKET as MERGED
from dynamo.sim.checkers.crdts import may_apply_twice
from dynamo.sim.checkers.history import FAIL, INFO, OK
from tests.nemesis.history import DELETE, GET, PUT, UPDATE, Call, Step, now_us, text_of, uid_of

Flow = Generator[Op, Op, Any]


def watch() -> None:
    """Patch both kinds of client to record every request that a call makes."""
    for core in (BlockingDriver, AsyncioDriver):
        core.run = _watched(core.run)  # type: ignore[attr-defined, method-assign]
    Queues.ended = _heeding_turns(Queues.ended)  # type: ignore[method-assign]
    Engine.frame = _recording_overwrites(Engine.frame)  # type: ignore[method-assign]
    # An early read would give a put a context that no recorded response has.
    FirstCalls.on_connected = lambda *_: None  # type: ignore[method-assign]


def _watched(run: Any) -> Any:
    return lambda self, flow: run(self, _heeded(flow))


def _recording_overwrites(frame: Any) -> Any:
    """Record when a put is sent that may replace a value that its client has not received."""

    def recorded(engine: Engine, now_ms: int, address: str, messages: list[m.Message]) -> Any:
        for put in messages:
            if type(put) is not m.Put or put.attempt or put.mode != m.AUTO:
                continue
            if put.flags & (m.PLAIN | m.IF_SAME | m.UNREAD) == m.PLAIN:
                for op, step in _under_way.copy().items():
                    if op is not None and op.put_id == put.put_id:
                        step.overwrite_us, step.seen_ms = now_us(), put.seen_ms
        return frame(engine, now_ms, address, messages)

    return recorded


def _heeding_turns(ended: Any) -> Any:
    """Record a put that was queued behind another as starting now, with that put's context."""

    def heeded(queues: Queues, op: Op) -> Op | None:
        following: Op | None = ended(queues, op)
        if following in _under_way:
            step, answer = _under_way[following], op.response
            step.begun_us = now_us()
            if op in _under_way and answer is not None and following.context == answer.context:
                step.over = [_under_way[op].uid]
        return following

    return heeded


def _heeded(flow: Flow) -> Flow:
    """Wrap a flow so that each operation is recorded before the flow sees its result."""
    recorder, steps = _open.get()
    try:
        op = next(flow)
        while True:
            if op.kind in (m.Put, m.Get):
                _distinguish_repeat(op, recorder, steps)
                sent, step = op, recorder.begin(op)
                _under_way[sent] = step
                try:
                    op = yield op
                    steps.append(recorder.end(op, step))
                finally:
                    del _under_way[sent]
            else:
                op = yield op
            op = flow.send(op)
    except StopIteration as stop:
        return stop.value


def _distinguish_repeat(op: Op, recorder: HistoryWriter, steps: list[Step]) -> None:
    """Give a put that repeats an acknowledged one a value of its own, as it is another write."""
    is_repeat = any(step.kind == PUT and step.status == OK for step in steps)
    if is_repeat and op.kind == m.Put and op.flags & m.PLAIN and not op.put_id:
        payload = op.params.payload[:1] + text_of(recorder.uid()).encode()
        op.params = msgspec.structs.replace(op.params, payload=payload)
        op.uncertain = False  # that refers to the first put


_open: ContextVar[tuple[HistoryWriter, list[Step]]] = ContextVar("open")
_under_way: dict[Op | None, Step] = {}


class HistoryWriter:
    """The history file of one process."""

    def __init__(self, name: str, directory: Path) -> None:
        self._name = name
        self._file = open(directory / f"history-{name}.jsonl", "ab", buffering=0)  # noqa: SIM115
        self._numbers = itertools.count(1)
        self._lock = threading.Lock()
        self._seen: dict[tuple[bytes, bytes], list[str]] = {}  # (key, context) -> covered uids

    def close(self) -> None:
        self._file.close()

    def uid(self) -> str:
        """Return a unique id for a write."""
        return f"{self._name}.{next(self._numbers)}"

    @contextmanager
    def call(self, who: str, verb: str, key: str, due_s: float, **about: Any) -> Iterator[Call]:
        """Record the call made in this block, once at its start and again with its outcome."""
        begun_us = now_us()
        due_us = begun_us + int(due_s * 1e6)
        call = Call(who, next(self._numbers), verb, key, begun_us, due_us, **about)
        self._write(call)
        token = _open.set((self, call.steps))
        try:
            yield call
        finally:
            _open.reset(token)
            call.ended_us = now_us()
            self._write(call)

    def _write(self, call: Call) -> None:
        self._file.write(msgspec.json.encode(call) + b"\n")

    # --- one request ------------------------------------------------------------------------------

    def begin(self, op: Op) -> Step:
        """Record a request that is about to be sent."""
        flags = op.flags if op.kind == m.Put else 0
        kind = UPDATE if flags & m.UPDATE else DELETE if flags & m.DELETE else PUT
        step = Step(kind if op.kind == m.Put else GET, str(shown_key(op.key)), now_us())
        step.strict = op.levels[1] < 0 or op.levels[1] > 1
        if op.kind == m.Put:
            step.frail = op.levels[0] == 1
            step.unread = bool(flags & m.UNREAD)
            step.uid = uid_of(op.params.payload[1:].decode()) if kind == PUT else self.uid()
            if op.context and kind != UPDATE:
                with self._lock:
                    covered = [x for part in split(op.context) for x in self._seen[op.key, part]]
                step.over = list(dict.fromkeys(covered))
        return step

    def end(self, op: Op, step: Step) -> Step:
        """Record the outcome of a request."""
        step.ended_us, step.attempts, answer = now_us(), op.sent, op.response
        step.put_id = op.put_id.hex()
        step.twice = may_apply_twice(op)
        if answer is None:
            step.status = INFO if op.maybe_applied or op.error is None else FAIL
            step.error = f"{type(op.error).__name__}: {op.error}"[:200]
            return step
        step.status = OK
        if isinstance(answer, m.Conflict) and op.maybe_applied:
            step.status = INFO  # an earlier attempt may have been stored
        elif isinstance(answer, m.Conflict):
            step.kind, step.uid = GET, ""  # nothing was stored, so it counts as a read
        else:
            step.voices = len(answer.acked)
            step.overwritten = isinstance(answer, m.PutOk) and bool(answer.overwritten)
        if split_key(op.key)[0] != MERGED:
            is_truncated = isinstance(answer, m.Conflict) and only_counts_values(
                op.flags, op.params.omit, len(answer.values)
            )
            step.shows = [uid_of(value[1][1:].decode(), is_truncated) for value in answer.values]
            self._learn(op, step)
        return step

    def _learn(self, op: Op, step: Step) -> None:
        assert op.response is not None
        covered = [*step.shows, step.uid] if step.uid and step.status == OK else step.shows
        with self._lock:
            seen = self._seen.setdefault((op.key, op.response.context), [])
            seen += [uid for uid in covered if uid not in seen]
            if isinstance(op.response, m.PutOk) and op.response.own:
                self._seen.setdefault((op.key, op.response.own), _own(op, step))


def _own(op: Op, step: Step) -> list[str]:
    """Return the writes that a put's `own` context covers: the put itself, if it has its dot."""
    assert op.response is not None
    before = peek(op.context)
    if any(n > before.get(actor, 0) for actor, n in peek(op.response.own).items()):
        return [step.uid]
    return [] if step.unread else step.over
