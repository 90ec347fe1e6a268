"""Encodes replies in RESP2 and RESP3, and translates the client's exceptions to error replies.

Clients act on the first word of an error. The listener's own codes are unknown to them, so they
raise these errors and do not retry. phpredis, for example, turns `ERR` into a return value.
The rule is therefore that `ERR` is only for errors that Redis would return too. What Redis might
have run is `refused`.
"""

from __future__ import annotations

from dynamo.client import errors
from dynamo.client.protocol.outcomes import rename_option

UNSUPPORTED, UNAVAILABLE, MAYBE_APPLIED = "UNSUPPORTED", "UNAVAILABLE", "MAYBEAPPLIED"
RING_FAILURES = (UNAVAILABLE, MAYBE_APPLIED)
MESSAGE_CHARS_MAX = 1_000
OK, QUEUED = "OK", "QUEUED"


class ReplyError(Exception):
    """An error reply. The messages that Redis also has are worded like its own."""

    def __init__(self, message: str, code: str = "ERR") -> None:
        super().__init__(message)
        self.code = code
        self.is_refusal = code == UNSUPPORTED


def refused(message: str, code: str = UNSUPPORTED) -> ReplyError:
    """Return the error for a command that the listener lacks, or that exceeds a limit."""
    error = ReplyError(message, code)
    error.is_refusal = True
    return error


# A str is a status, such as OK, and bytes are a bulk string.
type Reply = bytes | str | int | list[Reply] | dict[bytes, Reply] | ReplyError | None


def encode(reply: Reply, version: int) -> bytes:
    """Return a reply in version 2 or 3 of the protocol."""
    if isinstance(reply, bytes):
        return b"$%d\r\n%b\r\n" % (len(reply), reply)
    if isinstance(reply, str):
        return b"+%b\r\n" % reply.encode()
    if reply is None:
        return b"_\r\n" if version == 3 else b"$-1\r\n"
    if isinstance(reply, int):
        return b":%d\r\n" % reply
    if isinstance(reply, ReplyError):
        message = str(reply)[:MESSAGE_CHARS_MAX].replace("\r", " ").replace("\n", " ")
        return f"-{reply.code} {message}\r\n".encode(errors="surrogateescape")
    if isinstance(reply, list):
        header, items = b"*%d\r\n" % len(reply), reply
    else:
        items = [item for pair in reply.items() for item in pair]
        header = b"%%%d\r\n" % len(reply) if version == 3 else b"*%d\r\n" % len(items)
    return b"".join([header, *(encode(item, version) for item in items)])


def encode_parts(reply: Reply, version: int) -> list[bytes]:
    """Like `encode`, but do not join the elements of a list, which can be large."""
    if isinstance(reply, list):
        return [b"*%d\r\n" % len(reply), *(encode(item, version) for item in reply)]
    return [encode(reply, version)]


def for_each_command(error: ReplyError, count: int) -> Reply:
    """Return the reply of an EXEC that has failed as a whole, with an error for each command.

    For a single error, phpredis returns false or waits forever, depending on its version.
    """
    return [error, *[ReplyError("see the transaction's first error", error.code)] * (count - 1)]


def shown(argument: bytes) -> str:
    """Return the start of a client's argument for an error message, as Redis shows it."""
    return argument[:128].partition(b"\0")[0].decode("ascii", "surrogateescape")


def syntax_error() -> ReplyError:
    return ReplyError("syntax error")


def wrong_arity(name: str) -> ReplyError:
    return ReplyError(f"wrong number of arguments for '{name}' command")


def wrong_type() -> ReplyError:
    return ReplyError("Operation against a key holding the wrong kind of value", "WRONGTYPE")


def from_client_error(error: errors.DynamoError) -> ReplyError:
    """Return the reply for a failed call: MAYBEAPPLIED exactly if it may have changed a key."""
    rename_option(error, "--always-available")
    if error.maybe_applied:
        error.hint = None  # it describes the Python client
        return ReplyError(str(error), MAYBE_APPLIED)
    if isinstance(error, errors.AccessDenied):
        return ReplyError(str(error), "NOPERM")
    if isinstance(error, errors.WrongType):
        return wrong_type()
    return ReplyError(str(error), UNSUPPORTED if isinstance(error, ValueError) else UNAVAILABLE)
