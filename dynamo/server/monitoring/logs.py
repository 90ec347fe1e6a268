"""Structured logging to stderr, in `text` or `json` format.

    2026-11-24T11:20:03.123Z WARNING n1 server: refused a frame reason=checksum count=3
    {"at": "2026-11-24T11:20:03.123Z", "level": "warning", "node": "n1", "part": "server", ...}

Pass a record's fields as `extra={"data": {...}}`. Stored values and secrets are never logged.
Stdout carries only the ready line. Neither stream can block a node (see `log_queue`).
"""

from __future__ import annotations

import json
import logging
import sys
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from logging.handlers import RotatingFileHandler
from pathlib import Path
from typing import Any, TextIO

from dynamo.osutil import log_queue

ROOT = "dynamo"
AUDIT = "dynamo.audit"


def setup(node: str, form: str, level: str, stream: TextIO | None = None) -> None:
    """Send all `dynamo.*` loggers to stderr only, in the given format."""
    handler = logging.StreamHandler(stream or sys.stderr)
    formatter = _Json(node) if form == "json" else _Text(node)
    handler.setFormatter(formatter)
    if (queue := log_queue.stderr_queue()) is not None:
        queue.notice = partial(_dropped_notice, formatter)
    root = logging.getLogger(ROOT)
    root.handlers = [handler]
    root.setLevel(level.upper())
    root.propagate = False


def _dropped_notice(formatter: logging.Formatter, count: int) -> str:
    record = logging.LogRecord(f"{ROOT}.log", logging.WARNING, "", 0, log_queue.DROPPED, (), None)
    record.data = {"count": count}
    return formatter.format(record)


def open_audit_log(path: Path, node: str) -> None:
    """Also write ring changes and denied access to an audit log.

    Five files of 10 MB are kept. Repeated events are counted rather than written
    (`RateLimitedLog`).
    """
    for previous in logging.getLogger(AUDIT).handlers[:]:
        if isinstance(previous, RotatingFileHandler):
            logging.getLogger(AUDIT).removeHandler(previous)
            previous.close()
    path.parent.mkdir(parents=True, exist_ok=True)
    handler = RotatingFileHandler(path, maxBytes=10 << 20, backupCount=4, encoding="utf-8")
    handler.setFormatter(_Json(node))
    logging.getLogger(AUDIT).addHandler(handler)


def _timestamp(record: logging.LogRecord) -> str:
    moment = datetime.fromtimestamp(record.created, UTC)
    return moment.strftime("%Y-%m-%dT%H:%M:%S.") + f"{moment.microsecond // 1000:03d}Z"


class _Text(logging.Formatter):
    def __init__(self, node: str) -> None:
        super().__init__()
        self._node = node

    def format(self, record: logging.LogRecord) -> str:
        data = getattr(record, "data", {})
        part = record.name.removeprefix(ROOT + ".")
        line = f"{_timestamp(record)} {record.levelname} {self._node} {part}: {record.getMessage()}"
        line += "".join(f" {key}={_quoted(value)}" for key, value in data.items())
        if record.exc_info:
            line += "\n" + self.formatException(record.exc_info)
        return line


class _Json(logging.Formatter):
    def __init__(self, node: str) -> None:
        super().__init__()
        self._node = node

    def format(self, record: logging.LogRecord) -> str:
        fields: dict[str, Any] = {
            "at": _timestamp(record),
            "level": record.levelname.lower(),
            "node": self._node,
            "part": record.name.removeprefix(ROOT + "."),
            "message": record.getMessage(),
            **getattr(record, "data", {}),
        }
        if record.exc_info:
            fields["traceback"] = self.formatException(record.exc_info)
        return json.dumps(fields, default=str)


def _quoted(value: object) -> str:
    # A name received over the network may contain anything. Quoting keeps a record on one line.
    text = str(value)
    return text if text.isprintable() and " " not in text and text else json.dumps(text)


class RateLimitedLog:
    """Rate-limits log lines: logs the first of a kind, then one per `every_ms` with a count.

    Otherwise, an incompatible client sending a thousand bad frames per second would fill the disk.
    """

    def __init__(self, log: Callable[..., None], every_ms: int = 10_000) -> None:
        self._log = log
        self._every_ms = every_ms
        self._seen: dict[str, tuple[int, int]] = {}  # reason -> (last logged, skipped since)

    def log(self, text: str, reason: str, now_ms: int, **data: object) -> None:
        """Log or count a line. `reason` must come from a fixed set, because each is kept
        forever.
        """
        logged_ms, skipped = self._seen.get(reason, (now_ms - self._every_ms, 0))
        count = skipped + 1
        if now_ms - logged_ms < self._every_ms:
            self._seen[reason] = (logged_ms, count)
            return
        self._seen[reason] = (now_ms, 0)
        self._log(text, extra={"data": {"reason": reason, "count": count, **data}})
