"""The errors of administrative operations."""

from __future__ import annotations

from dynamo.client.errors import DynamoError
from dynamo.core.base.reports import ErrorCode


class AdminError(DynamoError):
    """The base class of admin errors. `code` identifies the cause, and never changes."""

    code: ErrorCode


class Refused(AdminError):
    """A safety check rejected the operation. The message explains why and any override.

    `then` is a suggested command, or "".
    """

    def __init__(
        self,
        message: str,
        *,
        then: str = "",
        hint: str | None = None,
        code: ErrorCode = "invalid_request",
    ) -> None:
        super().__init__(message, hint=hint)
        self.then = then
        self.code = code


class TaskEnded(AdminError):
    """A task was aborted or superseded while the command was waiting for it."""

    code = "task_ended"


class Unhealthy(AdminError):
    """The ring is not in the state that was asked for."""

    code = "unhealthy"


class Unfinished(AdminError, TimeoutError):
    """An operation started but did not finish before the timeout."""

    code = "timeout"
    timeout = True
