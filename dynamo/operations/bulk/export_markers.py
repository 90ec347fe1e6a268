"""The fields that show whether an export is whole.

    {"bucket": "shop", "key": "a", ..., "export_start": true}
    {"bucket": "shop", "key": "z", ..., "export_end": {"keys": 600, "ring": {"name": "shop", ...}}}

They are part of the first and last key's line, so that every line remains a key. "export_end" also
has "bucket" and "prefix" if the export was limited to one, with "" for a prefix in all buckets, and
"incomplete" if its source may have lacked keys. Files without these fields, such as those of
releases before 0.7.0, cannot be checked.
Up to 0.9.0, "ring" and "bucket" were not written, and are ignored.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec

from dynamo.client.formatting import key_json
from dynamo.core.base import groups
from dynamo.operations.backups.ring_identity import RingIdentity
from dynamo.operations.bulk.records import parse_name

START, END = "export_start", "export_end"


class ExportOrigin(NamedTuple):
    """What an export has. `ring` is None if it is unknown, and `bucket` is b"" for all buckets."""

    ring: RingIdentity | None
    bucket: bytes = b""
    prefix: bytes = b""

    @classmethod
    def of(cls, ring: RingIdentity, match: bytes) -> ExportOrigin:
        """Return the origin of an export of the full keys that `match` selects."""
        if groups.covers_all_buckets(match):
            return cls(ring, b"", match[1:])
        selected = groups.split(match)
        return cls(ring, selected.bucket, selected.key)


def _with_field(line: bytes, name: str, value: object) -> bytes:
    text = json.dumps(value, separators=(",", ":"))
    return line.removesuffix(b"}\n") + f',"{name}":{text}}}\n'.encode()


class MarkedOutput:
    """Adds the markers to the lines of an export. It holds back one line, which may be the last.

    `last_line` resumes an export that had got this far. `added_bytes` is the size of the markers.
    """

    def __init__(self, write: Callable[[bytes], Any], last_line: bytes = b"") -> None:
        self._write = write
        self._held = last_line
        if last_line and END in json.loads(last_line):
            self._held = last_line.rpartition(f',"{END}":'.encode())[0] + b"}\n"
        self.added_bytes = len(self._held) - len(last_line)

    def write(self, lines: bytes) -> None:
        """Write complete lines."""
        if lines and not self._held:
            end = lines.index(b"\n") + 1
            lines = self._marked(lines[:end], START, True) + lines[end:]
        lines = self._held + lines
        last = lines.rfind(b"\n", 0, -1) + 1
        self._write(lines[:last])
        self._held = lines[last:]

    def finish(self, keys: int, is_incomplete: bool, origin: ExportOrigin) -> None:
        """Write the last line."""
        summary: dict[str, object] = {"keys": keys}
        if origin.ring:
            summary["ring"] = msgspec.to_builtins(origin.ring)
        if origin.bucket or origin.prefix:
            summary["bucket"] = key_json(origin.bucket)
        if origin.prefix:
            summary["prefix"] = key_json(origin.prefix)
        if is_incomplete:
            summary["incomplete"] = True
        if self._held:
            self._write(self._marked(self._held, END, summary))

    def _marked(self, line: bytes, name: str, value: object) -> bytes:
        marked = _with_field(line, name, value)
        self.added_bytes += len(marked) - len(line)
        return marked


class MarkerCheck:
    """Compares a file with its markers. Its lines may be reordered, or be of several exports."""

    def __init__(self) -> None:
        self._lines = self._expected = self._unfinished = 0
        self._is_incomplete = False
        self.prefixes: set[bytes] = set()  # of each finished export; b"" if it has all keys
        self.prefixes_by_bucket: dict[bytes, set[bytes]] = {}  # the same; b"" for any bucket
        self.origins: set[ExportOrigin] = set()  # of each finished export

    def add(self, fields: Any) -> None:
        """Count a decoded line."""
        if type(fields) is not dict or "siblings" not in fields:
            return
        self._lines += 1
        self._unfinished += START in fields
        summary = fields.get(END)
        if type(summary) is dict:
            with suppress(KeyError, TypeError, ValueError):  # an invalid marker is no end
                self._expected += int(summary["keys"])
                prefix = parse_name(summary.get("prefix", ""))
                self.prefixes.add(prefix)
                bucket = parse_name(summary.get("bucket", fields.get("bucket") or ""))
                self.prefixes_by_bucket.setdefault(bucket, set()).add(prefix)
                self._unfinished -= 1
                self._is_incomplete |= "incomplete" in summary
                self.origins.add(_origin_in(summary))

    @property
    def has_unmarked_lines(self) -> bool:
        """Whether some lines belong to no finished export, so that their prefix is unknown."""
        return self._lines > self._expected

    @property
    def gap(self) -> str:
        """Why the lines so far are not a whole export, or "" if nothing shows that."""
        if self._unfinished > 0:
            return "the export lacks its last line, so it is truncated or did not finish"
        if self._lines < self._expected:
            return f"the export has only {self._lines:,} of its {self._expected:,} keys"
        return "keys were unavailable when the export was written" if self._is_incomplete else ""


def read_origins(lines: Iterable[bytes]) -> set[ExportOrigin]:
    """Return the origin of each finished export among lines, without decoding the other lines."""
    markers, marker = MarkerCheck(), f'"{END}"'.encode()
    for line in lines:
        if marker in line:
            with suppress(ValueError, RecursionError):
                markers.add(json.loads(line))
    return markers.origins


def _origin_in(summary: dict[str, Any]) -> ExportOrigin:
    ring = None
    with suppress(msgspec.ValidationError):
        ring = msgspec.convert(summary.get("ring"), RingIdentity)
    return ExportOrigin(ring, *(parse_name(summary.get(x, "")) for x in ("bucket", "prefix")))
