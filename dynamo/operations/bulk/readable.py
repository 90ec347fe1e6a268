"""The lines of `dynamo export --readable`, for people and for analysis. They lose type information.

    {"export_format": "readable", "bucket": "orders", "group": "ada", "key": 7, "value": {...}}

"value" is the newest value. A key with a conflict also has all of them in "siblings", and one that
expires has "expires_at". Every line names the format, so that no part of a file is imported.
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

import msgspec

from dynamo.admin.errors import Refused
from dynamo.client.calls.results import expiry_of
from dynamo.client.encoding.codec import Coder
from dynamo.client.errors import CodecError
from dynamo.client.formatting import escaped_json, key_json, scalar_json, value_json
from dynamo.core.base import groups, sort_keys
from dynamo.core.base.messages import VALUE_PAYLOAD

FORMAT, READABLE = "export_format", "readable"
LAST_TIME_S = 253_402_300_799  # the end of the year 9999

_coder = Coder()


class ReadableLines:
    """Formats keys. `undecoded` counts the values that need a codec of their own."""

    def __init__(self) -> None:
        self.undecoded = 0

    def line(self, full: bytes, values: Sequence[Any], identical: bool) -> bytes:
        """Return the line for the values of a response, with its newline."""
        bucket, group, key = groups.split(full)
        fields: dict[str, object] = {FORMAT: READABLE, "bucket": key_json(bucket)}
        if group:
            fields["group"] = key_json(group)
        fields["key"] = _scalar(sort_keys.decode(key)) if group else key_json(key)
        siblings = [self._value(x[VALUE_PAYLOAD]) for x in (values[:1] if identical else values)]
        fields["value"] = siblings[0]
        if len(siblings) > 1:
            fields["siblings"] = siblings
        if expires_s := expiry_of([*values]):
            fields["expires_at"] = datetime.fromtimestamp(min(expires_s, LAST_TIME_S), UTC)
        return escaped_json(msgspec.json.encode(fields).decode()).encode() + b"\n"

    def _value(self, payload: bytes) -> object:
        try:
            return value_json(_coder.decode("", payload), _scalar)
        except CodecError:
            self.undecoded += 1
            return {"raw": b64encode(payload).decode()}


def _scalar(value: object) -> object:
    """Convert times to ISO 8601, and numbers that a JSON reader would round or reject to text."""
    if isinstance(value, bytes | bytearray):
        return scalar_json(bytes(value))
    if type(value) is int and not -(1 << 63) <= value < 1 << 64:
        return str(value)
    return scalar_json(msgspec.to_builtins(value))


def refuse_readable(fields: object) -> None:
    """Raise Refused for a decoded line of a readable export."""
    if type(fields) is dict and fields.get(FORMAT) == READABLE:
        raise Refused(
            "the file was exported with --readable, so it lacks the types and versions of its "
            "values",
            hint="Use an export that was made without --readable",
        )
