"""Logs the calls that take longer than the option `slow_call`.

A driver only reads the clock and keeps a call's operations. Everything else is derived from them,
and from the stack, once the call has turned out to be slow.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Sequence
from types import FrameType
from typing import Any

from dynamo.client.formatting import escaped, plural, size_text
from dynamo.client.options import Options
from dynamo.client.protocol.metrics import KINDS, bucket_of
from dynamo.client.protocol.op import Op
from dynamo.core.base import groups
from dynamo.core.base import messages as m
from dynamo.core.base.turn import NEVER_MS

log = logging.getLogger("dynamo.client.slow_calls")

RECORDS_MAX, WINDOW_MS = 10, 60_000  # per client
REQUESTS_SHOWN = 4  # the slowest ones
_PUBLIC_PACKAGES = ("dynamo.client.", "dynamo.embedded.", "dynamo.integrations.")


class SlowCallLog:
    """One client's threshold and rate limit. Races between threads only affect the limit."""

    __slots__ = ("_logged", "_logs_keys", "_omitted", "_window_ms", "threshold_ms")

    def __init__(self, options: Options) -> None:
        self.threshold_ms = options.slow_call_ms or NEVER_MS
        self._logs_keys = options.log_keys
        self._window_ms = -WINDOW_MS
        self._logged = self._omitted = 0

    def slowest(self, finished: Sequence[Op], earlier: list[Op]) -> list[Op]:
        """Return the slowest request of a bulk call so far, if it has exceeded the threshold."""
        limit_ms = self.threshold_ms
        slow = [x for x in finished if x.ended_ms - x.started_ms > limit_ms and x.kind in KINDS]
        return [max(slow + earlier, key=_duration_ms)] if slow else earlier

    def record(self, began_ms: int, now_ms: int, ops: list[Op], is_bulk: bool = False) -> None:
        """Log a slow call. For a bulk call, `ops` is the result of `slowest`."""
        requests = [op for op in ops if op.kind in KINDS and op.done]
        if not requests:
            return  # a wait, such as that of `connect`
        if now_ms - self._window_ms >= WINDOW_MS:
            self._window_ms, self._logged = now_ms, 0
        if self._logged >= RECORDS_MAX:
            self._omitted += 1
            return
        fields = _fields(requests, now_ms - began_ms, is_bulk) | {"omitted": self._omitted}
        if self._logs_keys and requests[0].key:
            fields["key"] = groups.label(requests[0].key)
        self._logged, self._omitted = self._logged + 1, 0
        log.warning("%s", _message(fields), extra={"slow_call": fields})


def _duration_ms(op: Op) -> int:
    return op.ended_ms - op.started_ms


def _fields(requests: list[Op], took_ms: int, is_bulk: bool) -> dict[str, Any]:
    last = requests[-1]
    slowest = sorted(requests, key=_duration_ms)[-REQUESTS_SHOWN:]
    responses = [op.response for op in requests if isinstance(op.response, m.WithValues)]
    return {
        "call": _public_call(sys._getframe(1)) or KINDS[last.kind],
        "bucket": bucket_of(last).decode(errors="replace"),
        "ms": took_ms,
        "outcome": "ok" if last.error is None else type(last.error).__name__,
        "bytes_sent": sum(len(op.params.payload) for op in requests if op.kind is m.Put),
        "bytes_received": sum(len(x[m.VALUE_PAYLOAD]) for each in responses for x in each.values),
        "attempts": sum(max(1, len(op.asked) - len(op.parts[1:])) for op in requests),
        "nodes": [*dict.fromkeys(node.shown for op in requests for node in op.asked)],
        "requests": [_request_fields(op) for op in requests if op in slowest],
        "client_ms": None if is_bulk else max(0, took_ms - sum(map(_duration_ms, requests))),
    }


def _request_fields(op: Op) -> dict[str, Any]:
    """Divide a request's time at the start of its last attempt."""
    asked_ms = op.asked_ms if op.asked and op.asked_ms >= op.started_ms else op.ended_ms
    return {
        "kind": KINDS[op.kind],
        "node": op.coordinator or (op.asked[-1].shown if op.asked else ""),
        "waited_ms": asked_ms - op.started_ms,
        "node_ms": op.ended_ms - asked_ms,
        "stalled_ms": op.stalled_ms,
    }


def _public_call(frame: FrameType | None) -> str:
    """Return the name of the nearest public method that has led to a driver, or ""."""
    while frame is not None and frame.f_globals.get("__name__", "").startswith(_PUBLIC_PACKAGES):
        code = frame.f_code
        is_private = any(x[0] in "_<" and x[-2:] != "__" for x in code.co_qualname.split("."))
        if not (is_private or code.co_name.startswith(("run", "record"))):
            return code.co_name
        frame = frame.f_back
    return ""


def _message(fields: dict[str, Any]) -> str:
    key = f" of {fields['key']!r}" if "key" in fields else ""
    times = [*map(_request_text, fields["requests"])]
    if fields["client_ms"] is None:
        times[0] = f"its slowest request: {times[0]}"
    else:
        times.append(f"{fields['client_ms']:,} ms in the client")
    text = (
        f"slow call: {fields['call']}{key} in bucket {fields['bucket']!r} took {fields['ms']:,} ms "
        f"({fields['outcome']}); {'; '.join(times)}; {size_text(fields['bytes_sent'])} sent, "
        f"{size_text(fields['bytes_received'])} received, {plural(fields['attempts'], 'attempt')}, "
        f"nodes: {', '.join(fields['nodes']) or 'none'}"
    )
    if fields["omitted"]:
        text += f"; {plural(fields['omitted'], 'earlier slow call')} not logged"
    return escaped(text)


def _request_text(request: dict[str, Any]) -> str:
    text = f"{request['kind']} {request['node_ms']:,} ms at {request['node'] or 'no node'}"
    if request["waited_ms"]:
        text += f", after {request['waited_ms']:,} ms of waiting or failed attempts"
    if request["stalled_ms"]:
        text += f", while the client could not run for {request['stalled_ms']:,} ms"
    return text
