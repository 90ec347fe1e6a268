"""Records which asyncio task has created each task, and which tasks await it.

A task's *parent* is its creator, which a task factory records in a context variable. A loop's own
factory is never replaced, because libraries such as AnyIO examine it. The parent is then the only
task that awaits it (see `asyncio.capture_call_graph`), or else the nearest task that has a record
and whose context it has inherited.

A task that consists of one client call, as in `create_task(kv.get(key))`, counts as awaited by its
creator: its result has no other use, and the `await` may come only after it has finished.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from contextvars import ContextVar
from itertools import islice
from typing import Any, Protocol
from weakref import ref

from msgspec import Struct

from dynamo.client.causality.context_cache import logical_time

ANCESTORS_MAX = 16
POLLED_CHILDREN_MAX = 16
GRAPH_TASKS_MAX = 1_000


class Listener(Protocol):
    """Something that keeps state for each task."""

    def task_finished(self, record: TaskRecord, heirs: dict[TaskRecord, bool]) -> None:
        """Pass a task's state on to running tasks. Each maps to whether it awaits that task."""


class Origin(Struct, frozen=True):
    """What a new task inherits from its creator."""

    loop: Any
    ancestors: tuple[TaskRecord, ...]  # the creator first
    coroutine_id: int = 0  # of the task that the factory is creating
    created: int | None = None  # the `logical_time` at which it does so


_origin: ContextVar[Origin | None] = ContextVar("dynamo_task_origin", default=None)
_records: dict[int, TaskRecord] = {}  # by the id of the task, and removed before that is reused


class TaskRecord:
    """One task. The record outlives it while tasks that it has created are running."""

    __slots__ = (
        "__weakref__",
        "_heirs",
        "_listeners",
        "_task",
        "ancestors",
        "children",
        "created",
    )

    def __init__(self, task: Any) -> None:
        number, loop, context = id(task), task.get_loop(), task.get_context()
        self._task = ref(task, lambda _: _records.pop(number)._detach())
        self._listeners: list[ref[Listener]] = []
        self.children: dict[TaskRecord, None] = {}  # those that have listeners, until they finish
        origin = context.get(_origin)
        if origin is None or origin.loop is not loop:
            origin = Origin(loop, ())
        is_from_factory = origin.coroutine_id == id(task.get_coro())
        if not is_from_factory and len(awaiters := _awaiters(task)) == 1:
            origin = next(iter(awaiters)).as_origin(loop)
        self.ancestors = origin.ancestors  # the parent first
        self.created = origin.created if is_from_factory else None
        is_one_call = _is_one_call(task)
        self._heirs = dict.fromkeys(self.ancestors[:1], is_one_call)
        _records[number] = self
        if is_one_call:  # it creates no task
            return
        if task is sys.modules["asyncio"].current_task(loop):
            _origin.set(self.as_origin(loop))
        else:
            with suppress(RuntimeError):  # it is starting a task eagerly
                context.run(_origin.set, self.as_origin(loop))

    def as_origin(self, loop: Any, coroutine_id: int = 0, created: int | None = None) -> Origin:
        """Return the origin of this task's children."""
        return Origin(loop, (self, *self.ancestors)[:ANCESTORS_MAX], coroutine_id, created)

    def notify_when_finished(self, listener: Listener) -> None:
        """Call the listener when the task has finished, without keeping the listener alive."""
        task = self._task()
        if task is None or task.done():
            return
        if not self._listeners:
            task.add_done_callback(self._finish)
            self._heirs |= _awaiters(task)  # their own callbacks remove them before `_finish` runs
            for heir in self._heirs:
                heir.children[self] = None
        self._listeners = [other for other in self._listeners if other()] + [ref(listener)]

    def join_finished_children(self) -> None:
        """Handle the latest children now. A task can resume before their done callbacks run."""
        for child in list(islice(reversed(self.children), POLLED_CHILDREN_MAX))[::-1]:
            if (task := child._task()) is not None and task.done():
                child._finish(task)

    def _finish(self, task: Any) -> None:
        if self.children:
            self.join_finished_children()
        listeners, self._listeners = self._listeners, []
        heirs = self._heirs | _awaiters(task) if listeners else {}
        self._detach()
        for listener in listeners:
            if (alive := listener()) is not None:
                alive.task_finished(self, heirs)

    def _detach(self) -> None:
        for heir in self._heirs:
            heir.children.pop(self, None)
        self.ancestors, self._heirs = (), {}


def record_of(task: Any) -> TaskRecord:
    """Return the record of a task in the running loop."""
    record = _records.get(id(task))
    if record is None:
        record_task_creation()
        record = TaskRecord(task)
        if record.ancestors and record.created is None:  # it may have started eagerly
            record.ancestors[0].join_finished_children()
    return record


class _NoFrames(int):
    """The argument `limit=0` of `capture_call_graph`, which also bounds the size of the graph.

    That function visits a task once for each path to it, which takes exponential time if tasks
    share their dependencies. It compares its argument with zero on each visit.
    """

    visits = 0

    def __ne__(self, other: object) -> bool:
        self.visits += 1
        if self.visits > GRAPH_TASKS_MAX:
            raise RecursionError
        return other != 0


def _awaiters(task: Any) -> dict[TaskRecord, bool]:
    """Return the tasks that await a task, also through other futures, as its heirs."""
    asyncio, records = sys.modules["asyncio"], {}
    try:
        graphs = list(asyncio.capture_call_graph(task, limit=_NoFrames()).awaited_by)
        for graph in graphs:
            if isinstance(graph.future, asyncio.Task):
                records[record_of(graph.future)] = True
            else:
                graphs += graph.awaited_by
    except RecursionError, TypeError:  # a large graph, or another implementation of tasks
        pass
    return records


def _is_one_call(task: Any) -> bool:
    frame = getattr(task.get_coro(), "cr_frame", None)
    return frame is not None and frame.f_globals.get("__package__") == "dynamo.client.api"


def running_loop() -> Any:
    """Return this thread's running event loop or None, without importing asyncio."""
    try:
        return sys.modules["asyncio.events"]._get_running_loop()
    except KeyError, AttributeError:  # the latter while another thread imports asyncio
        return None


def record_task_creation() -> None:
    """Install the task factory in the running loop, unless that has one."""
    loop = running_loop()
    if loop is not None and loop.get_task_factory() is None:
        loop.set_task_factory(_create_task)


def _create_task(loop: Any, coroutine: Any, **options: Any) -> Any:
    asyncio = sys.modules["asyncio"]
    creator = asyncio.current_task(loop)
    if creator is not None and running_loop() is loop:
        record = record_of(creator)
        _origin.set(record.as_origin(loop, id(coroutine), logical_time()))
        if options.get("eager_start"):
            record.join_finished_children()
    return asyncio.Task(coroutine, loop=loop, **options)
