"""Finds the contexts of the current thread, greenlet or asyncio task."""

from __future__ import annotations

import sys
import threading
from traceback import walk_stack
from typing import Any
from weakref import WeakKeyDictionary, ref

from dynamo.client.causality.caller_contexts import CallerContexts
from dynamo.client.causality.context_cache import ContextCache, SharedContexts
from dynamo.client.causality.tasks import TaskRecord, record_of, running_loop


class ThreadsAndTasks:
    """The threads and tasks of one client that are in no request, or have outlived `request`."""

    __slots__ = ("__weakref__", "_by_record", "_request", "_tasks", "_threads", "loop", "shared")

    def __init__(self, shared: SharedContexts, request: ContextCache | None = None) -> None:
        self.shared = shared
        self.loop: Any = None  # the event loop, if all callers share one
        self._request = request
        self._threads = threading.local()
        # Keyed by the id of a task or greenlet. An entry is removed before its id can be reused.
        self._tasks: dict[int, tuple[ref[Any], CallerContexts, TaskRecord | None]] = {}
        self._by_record: WeakKeyDictionary[TaskRecord, CallerContexts] = WeakKeyDictionary()

    def own_cache(self) -> CallerContexts:
        """Return the contexts of the current task, greenlet or thread."""
        greenlet = current_greenlet() if "greenlet" in sys.modules else None
        loop = self.loop or running_loop()  # a system call, so avoid it
        # asyncio is not imported if it is unused.
        if loop is not None and (asyncio := sys.modules.get("asyncio")) is not None:
            task = asyncio.current_task(loop)
            if task is not None and (greenlet is None or _is_on_stack(task)):
                _, contexts, record = self._tasks.get(id(task)) or self._add(task, record_of(task))
                if record is not None and record.children:
                    record.join_finished_children()
                return contexts
        if greenlet is not None:
            return (self._tasks.get(id(greenlet)) or self._add(greenlet, None))[1]
        try:
            own: CallerContexts = self._threads.own
        except AttributeError:
            own = self._threads.own = CallerContexts(self.shared, self._request)
        return own

    def _add(
        self, task: Any, record: TaskRecord | None
    ) -> tuple[ref[Any], CallerContexts, TaskRecord | None]:
        if record is None:
            contexts = CallerContexts(self.shared, self._request)
        else:
            contexts = self._of(record)
            contexts.set_ancestors(tuple(map(self._of, record.ancestors)))
        number, tasks = id(task), self._tasks
        tasks[number] = ref(task, lambda _: tasks.pop(number, None)), contexts, record
        return tasks[number]

    def _of(self, record: TaskRecord) -> CallerContexts:
        contexts = self._by_record.get(record)
        if contexts is None:
            contexts = CallerContexts(self.shared, self._request, record.created)
            self._by_record[record] = contexts
            record.notify_when_finished(self)
        return contexts

    def task_finished(self, record: TaskRecord, heirs: dict[TaskRecord, bool]) -> None:
        """See `tasks.Listener`."""
        self._by_record[record].finish({self._of(heir): heirs[heir] for heir in heirs})


def current_greenlet() -> object:
    """The running greenlet of gevent or eventlet, or None for a thread's main code.

    `threading.local` does not separate greenlets if it was created before the monkey patching.
    """
    getcurrent = getattr(sys.modules.get("greenlet"), "getcurrent", None)
    greenlet = getcurrent and getcurrent()
    return None if greenlet is None or greenlet.parent is None else greenlet


def _is_on_stack(task: Any) -> bool:
    """Whether a task runs in this greenlet. In eventlet's asyncio hub, one task runs them all."""
    frame = getattr(task.get_coro(), "cr_frame", None)
    return any(each is frame for each, _ in walk_stack(sys._getframe()))
