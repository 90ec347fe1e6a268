"""IGNORE_EXCEPTIONS: which failures of a cache call are logged instead of raised."""

from __future__ import annotations

import logging
from collections.abc import Iterable

from dynamo.client.errors import (
    ConfigurationError,
    ConnectionFailed,
    KeyMissing,
    OperationError,
    WrongType,
)
from dynamo.integrations.cache import Cache

log = logging.getLogger("dynamo.integrations")

OPTION = "IGNORE_EXCEPTIONS"


class IgnoredErrors:
    """A reusable context manager. If enabled, it logs and suppresses failures of the ring."""

    def __init__(self, enabled: object) -> None:
        if enabled not in (True, False):
            raise ConfigurationError(f"{OPTION} must be True or False, not {enabled!r}")
        self._enabled = enabled

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        if not self._enabled or not isinstance(error, ConnectionFailed | OperationError):
            return False
        if isinstance(error, KeyMissing | WrongType):
            return False  # the caller's mistake
        log.warning("ignoring a failed cache call: %s: %s", type(error).__name__, error)
        return True

    def discard(self, cache: Cache, keys: Iterable[str]) -> None:
        """Try to delete the values that a failed write should have replaced."""
        with self:
            cache.delete_many(keys)
