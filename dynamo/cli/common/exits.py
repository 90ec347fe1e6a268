"""Exit codes: one meaning each, so that a script can act on the number alone.

0 success · 1 failed, and nothing was done · 2 invalid usage · 3 no node reachable
4 the key has no value · 5 the ring is not healthy · 6 several concurrent values
7 outcome unknown: a write may have been applied · 8 refused by a safety check
9 a task was aborted or superseded · 130 interrupted
"""

from __future__ import annotations

from dynamo.admin.errors import Refused, TaskEnded, Unhealthy
from dynamo.client.errors import (
    BadContext,
    ConfigurationError,
    ConflictError,
    ConnectionFailed,
    KeyInvalid,
    KeyMissing,
    NotConverged,
    PreconditionFailed,
    ValueTooLarge,
    WrongType,
)

OK = 0
FAILED = 1
USAGE = 2
UNREACHABLE = 3
ABSENT = 4
UNHEALTHY = 5
CONFLICT = 6
UNKNOWN = 7
REFUSED = 8
TASK_FAILED = 9
INTERRUPTED = 130


# The first match wins, so subclasses come before their base classes.
_KINDS: tuple[tuple[type[BaseException], int], ...] = (
    (KeyboardInterrupt, INTERRUPTED),
    (Refused, REFUSED),
    (PreconditionFailed, REFUSED),
    (TaskEnded, TASK_FAILED),
    (Unhealthy, UNHEALTHY),
    (NotConverged, UNHEALTHY),
    (ConnectionFailed, UNREACHABLE),
    (KeyMissing, ABSENT),
    (ConflictError, CONFLICT),
    (ConfigurationError, USAGE),
    (KeyInvalid, USAGE),
    (ValueTooLarge, USAGE),
    (WrongType, USAGE),
    (BadContext, USAGE),
    (TimeoutError, UNKNOWN),
)


def of_error(error: BaseException) -> int:
    """The exit code for an error that ends a command.

    A write that may have been applied is 7 whatever stopped it: that is what the caller must know.
    """
    if getattr(error, "maybe_applied", False):
        return UNKNOWN
    for kind, code in _KINDS:
        if isinstance(error, kind):
            return code
    # Imported here: a command that succeeds needs nothing of the server.
    from dynamo.net.key_files import SecretFileError
    from dynamo.osutil.file_owners import OwnershipError
    from dynamo.server.config import ConfigError

    if isinstance(error, ConfigError | SecretFileError | OwnershipError):
        return USAGE
    code = getattr(error, "exit_code", FAILED)  # errors of click bring their own
    return code if isinstance(code, int) else FAILED
