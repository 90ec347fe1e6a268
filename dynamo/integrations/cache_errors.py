"""IGNORE_EXCEPTIONS: which failures of a cache call are logged instead of raised."""

from __future__ import annotations

import logging
from collections.abc import Iterable

from dynamo.client import errors
from dynamo.client.errors import ConfigurationError
from dynamo.integrations.cache import Cache

log = logging.getLogger("dynamo.integrations")

OPTION = "IGNORE_EXCEPTIONS"
# Mistakes in the program or its settings, which a working ring would not cure.
ALWAYS_RAISED = (
    ConfigurationError,
    errors.ClientForked,
    errors.CodecError,
    errors.KeyMissing,
    errors.NoSuchCall,
    errors.WrongType,
)


def is_ring_failure(error: BaseException | None) -> bool:
    """Whether IGNORE_EXCEPTIONS applies to an error. It does to new classes unless listed above."""
    if isinstance(error, errors.BatchError):
        return all(map(is_ring_failure, error.exceptions))
    return isinstance(error, errors.DynamoError) and not isinstance(error, ALWAYS_RAISED)


class IgnoredErrors:
    """A reusable context manager. If enabled, it logs and suppresses failures of the ring."""

    def __init__(self, enabled: object) -> None:
        if enabled not in (True, False):
            raise ConfigurationError(f"{OPTION} must be True or False, not {enabled!r}")
        self._enabled = enabled

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        if not self._enabled or not is_ring_failure(error):
            return False
        log.warning("ignoring a failed cache call: %s: %s", type(error).__name__, error)
        return True

    def discard(self, cache: Cache, keys: Iterable[str]) -> None:
        """Try to delete the values that a failed write should have replaced."""
        with self:
            cache.delete_many(keys)
