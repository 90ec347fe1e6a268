"""The gateway's Prometheus metrics.

Each worker is the only writer of one array of numbers, so counting needs no lock. The arrays are in
shared memory, and the supervising process adds them up for each scrape. A restarted worker
continues with the array of its predecessor, so no counter decreases.
"""

from __future__ import annotations

import multiprocessing
from bisect import bisect_left
from collections.abc import Callable, Collection, Sequence
from ctypes import Array, c_int64
from itertools import accumulate, product
from typing import Any

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from dynamo.frontends.asgi.application import application

PATH = "/metrics"
FAILED_STATUS = "dynamo.failed_status"  # in an ASGI scope; counted instead of the response's
HTTP, REDIS = "http", "redis"
OK, INVALID, INTERNAL_ERROR = "ok", "invalid", "internal_error"
_HTTP_OUTCOMES = {
    200: OK,
    400: INVALID,
    401: "denied",
    403: "denied",
    404: "not_found",
    409: "conflict",
    412: "conflict",
    429: "unavailable",
    500: INTERNAL_ERROR,
    503: "unavailable",
    504: "maybe_applied",
}
_REDIS_OUTCOMES = {
    None: OK,
    "ERR": INVALID,
    "NOAUTH": "denied",
    "NOPERM": "denied",
    "WRONGPASS": "denied",
    "UNSUPPORTED": "unsupported",
    "UNAVAILABLE": "unavailable",
    "MAYBEAPPLIED": "maybe_applied",
}
OUTCOMES = {
    HTTP: tuple(dict.fromkeys(_HTTP_OUTCOMES.values())),
    REDIS: tuple(dict.fromkeys(_REDIS_OUTCOMES.values())),
}
BOUNDS_S = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0)
_BUCKETS = (*map(str, BOUNDS_S), "+Inf")
_MICROSECONDS, _STARTS, _CONNECTIONS = "microseconds", "starts", "connections"
# The position of each number in an array.
_INDEX: dict[object, int] = {
    name: index
    for index, name in enumerate(
        [
            *((protocol, outcome) for protocol in OUTCOMES for outcome in OUTCOMES[protocol]),
            *product(OUTCOMES, (*_BUCKETS, _MICROSECONDS)),
            _STARTS,
            _CONNECTIONS,
        ]
    )
}

Family = tuple[str, str, str, list[Any]]  # a metric's name, type, help text and samples


class WorkerMetrics:
    """One worker's numbers. If they are `shared`, they can be passed to a new process."""

    def __init__(self, shared: bool = False) -> None:
        self.numbers: Array[c_int64] = (
            multiprocessing.RawArray(c_int64, len(_INDEX)) if shared else (c_int64 * len(_INDEX))()
        )

    def count_start(self) -> None:
        self.numbers[_INDEX[_STARTS]] += 1
        self.set_redis_connections(0)

    def count_http(self, status: int) -> None:
        default = OK if status < 400 else INVALID if status < 500 else INTERNAL_ERROR
        self.numbers[_INDEX[HTTP, _HTTP_OUTCOMES.get(status, default)]] += 1

    def count_redis(self, error_code: str | None) -> None:
        self.numbers[_INDEX[REDIS, _REDIS_OUTCOMES.get(error_code, INVALID)]] += 1

    def record_duration(self, protocol: str, seconds: float) -> None:
        self.numbers[_INDEX[protocol, _BUCKETS[bisect_left(BOUNDS_S, seconds)]]] += 1
        self.numbers[_INDEX[protocol, _MICROSECONDS]] += round(seconds * 1e6)

    def set_redis_connections(self, count: int) -> None:
        self.numbers[_INDEX[_CONNECTIONS]] = count


def counting(app: ASGIApp, metrics: WorkerMetrics, ignored_paths: Collection[str]) -> ASGIApp:
    """Wrap an application, to count its responses."""

    async def counted(scope: Scope, receive: Receive, send: Send) -> None:
        async def count_and_send(message: Message) -> None:
            if message["type"] == "http.response.start" and scope["path"] not in ignored_paths:
                metrics.count_http(scope.get(FAILED_STATUS) or message["status"])
            await send(message)

        await app(scope, receive, count_and_send)

    return counted


def families(workers: Sequence[WorkerMetrics]) -> list[Family]:
    """Return the metrics, summed over the workers."""
    totals = {name: sum(x.numbers[index] for x in workers) for name, index in _INDEX.items()}
    requests, durations = [], []
    for protocol, outcomes in OUTCOMES.items():
        labels = {"protocol": protocol}
        requests += [(labels | {"outcome": x}, totals[protocol, x]) for x in outcomes]
        counts = accumulate(totals[protocol, bucket] for bucket in _BUCKETS)
        buckets = [*zip(_BUCKETS, counts, strict=True)]
        durations.append((labels, buckets, totals[protocol, _MICROSECONDS] / 1e6))
    return [
        (
            "dynamo_gateway_requests_total",
            "counter",
            "HTTP requests and Redis commands, by protocol and outcome.",
            requests,
        ),
        (
            "dynamo_gateway_request_duration_seconds",
            "histogram",
            "Duration of the requests and commands that use the ring, except long polls.",
            durations,
        ),
        (
            "dynamo_gateway_redis_connections",
            "gauge",
            "Open connections of Redis clients.",
            [({}, totals[_CONNECTIONS])],
        ),
        (
            "dynamo_gateway_worker_restarts_total",
            "counter",
            "Worker processes that exited and were replaced.",
            [({}, sum(max(0, x.numbers[_INDEX[_STARTS]] - 1) for x in workers))],
        ),
    ]


def metrics_application(
    render: Callable[[], str], content_type: str, hosts: Collection[str]
) -> ASGIApp:
    """Return the application of the metrics port, which serves the text from `render`."""

    async def respond(request: Request) -> Response:
        return Response(render(), media_type=content_type)

    return application([Route(PATH, respond)], hosts=hosts)
