"""The payloads of edits: changes that a coordinator applies to its stored value (see `editing`)."""

from __future__ import annotations

import msgspec

from dynamo.core.values.web_session import Record

INTEGER_BYTES = 8
INTEGER_MAX = (1 << 63) - 1


# The tags must differ from the CRDT types.
class Increment(msgspec.Struct, array_like=True, tag=101):
    """Add `delta` to a value that is `prefix`, a signed little-endian integer, and `suffix`."""

    prefix: bytes
    suffix: bytes
    delta: int
    to_greatest: bool = False  # of the siblings, instead of the newest


class SessionChange(msgspec.Struct, array_like=True, tag=102):
    """Merge a record that has only the changed fields into a web session that has not ended."""

    record: Record


decode = msgspec.msgpack.Decoder(Increment | SessionChange).decode


def pack_integer(prefix: bytes, suffix: bytes, number: int) -> bytes | None:
    """Return a number in the form that `Increment` changes, or None if it is too large."""
    if abs(number) > INTEGER_MAX:
        return None
    return prefix + number.to_bytes(INTEGER_BYTES, "little", signed=True) + suffix


def unpack_integer(prefix: bytes, suffix: bytes, data: bytes) -> int | None:
    """Return the number in the result of `pack_integer`, or None for any other data."""
    end = len(prefix) + INTEGER_BYTES
    if len(data) < end or not data.startswith(prefix) or data[end:] != suffix:
        return None
    return int.from_bytes(data[len(prefix) : end], "little", signed=True)
