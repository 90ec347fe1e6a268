"""The errors of administrative operations."""

from __future__ import annotations

from dynamo.client.errors import DynamoError


class Refused(DynamoError):
    """A safety check rejected the operation. The message explains why and any override.

    `then` is a suggested command, or "".
    """

    def __init__(self, message: str, *, then: str = "", hint: str | None = None) -> None:
        super().__init__(message, hint=hint)
        self.then = then


class TaskEnded(DynamoError):
    """A task was aborted or superseded while the command was waiting for it."""


class Unhealthy(DynamoError):
    """The ring is not in the state that was asked for."""


class Unfinished(DynamoError, TimeoutError):
    """An operation started but did not finish before the timeout."""

    timeout = True
