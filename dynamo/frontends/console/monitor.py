"""Poll the ring on a background thread. The cost does not depend on the number of browsers."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Iterable
from typing import Self

from dynamo.admin.changes import serving_nodes
from dynamo.admin.client import AdminClient
from dynamo.admin.health.collect import collect_all
from dynamo.admin.site_lag import measure_lag
from dynamo.admin.suggest import error_message
from dynamo.admin.survey import Survey
from dynamo.admin.tasks import list_tasks
from dynamo.client.errors import DynamoError
from dynamo.frontends.console.changes import ChangeTracker
from dynamo.frontends.console.history import WINDOWS_S, History
from dynamo.frontends.console.snapshot import problems, snapshot
from dynamo.frontends.console.timeline import Event, Timeline

INTERVAL_S = 2.0
INTERVAL_S_MIN = 1.0  # nodes cache their metrics for this long
IDLE_RATIO = 9  # on a large ring, polls are spaced by this multiple of their CPU time

log = logging.getLogger(__name__)


class Monitor:
    """The latest state of a ring, and its history. Entering raises if the first poll fails."""

    survey: Survey

    def __init__(self, admin: AdminClient, interval_s: float = INTERVAL_S) -> None:
        # The console shows more than the public methods return.
        self.connection = admin._connection
        self._interval_s = interval_s
        self._lock = threading.Lock()
        self._history = History()
        self._timeline = Timeline()
        self._changes = ChangeTracker()
        self._started_s = time.time()
        self._snapshot: dict[str, object] = {}
        self._updated_s = 0.0
        self._error = ""
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="monitor", daemon=True)

    def __enter__(self) -> Self:
        with self.connection.suggestions():
            self._poll()
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join(self.connection.query_timeout)

    def _poll(self) -> None:
        """Query all nodes and publish the result."""
        inputs = collect_all(self.connection)
        if not inputs.survey.replies:
            raise self.connection.unreachable(map(str, inputs.survey.ring.nodes.values()))
        survey = inputs.survey
        contacts = serving_nodes(survey.ring.nodes, inputs.membership.views)
        tasks = list_tasks(self.connection, contacts[0]) if contacts else []
        lag = measure_lag(self.connection, survey)
        hints = {name: sum(reply["hints"].values()) for name, reply in survey.replies.items()}
        now_s, current = time.time(), problems(inputs)
        with self._lock:
            self._history.record(now_s, inputs.metrics, hints)
            self._timeline.record(now_s, inputs, current, tasks)
            self._snapshot = snapshot(inputs, current, self._history.latest, lag)
            self._snapshot["progress"] = self._changes.record(now_s, inputs, tasks)
            self.survey, self._updated_s, self._error = survey, now_s, ""

    def _run(self) -> None:
        cpu_s = 0.0
        while not self._stop.wait(max(self._interval_s, IDLE_RATIO * cpu_s)):
            started_s = time.thread_time()
            with self.connection.suggestions():
                self._poll_or_record_error()
            cpu_s = time.thread_time() - started_s

    def _poll_or_record_error(self) -> None:
        try:
            self._poll()
        except Exception as error:
            if not isinstance(error, DynamoError | OSError) and not self._error:
                log.exception("polling the ring failed")
            with self._lock:
                self._error = error_message(error) or type(error).__name__
                self._history.record(time.time(), {}, {})
                self._timeline.lose(time.time())

    def state(
        self, more_events: Iterable[Event] = (), window_s: int = 0, node: str | None = None
    ) -> dict[str, object]:
        """Return the last good snapshot. `error` says why it is out of date, if it is.

        It includes the history of `node` or of all nodes, so that a page needs only one request.
        By default, the window is the shortest one that has the whole history.
        """
        with self._lock:
            now_s = time.time()
            covering = (x for x in WINDOWS_S if x >= now_s - self._started_s)
            window_s = window_s or next(covering, WINDOWS_S[-1])
            events = sorted([*self._timeline.events, *more_events], key=lambda event: event.at)
            return self._snapshot | {
                "updated": self._updated_s,
                "error": self._error,
                "events": events[::-1],
                "ongoing": [*self._timeline.ongoing],
                "history": self._history.series(now_s, window_s, node),
            }
