"""The errors of administrative operations."""

from __future__ import annotations

from dynamo.client.errors import DynamoError
from dynamo.core.base.reports import ErrorCode


class AdminError(DynamoError):
    """The base class of admin errors. `code` identifies the cause, and never changes:

    - `already_done`: the change has already been committed.
    - `already_exists`: the name or file is in use.
    - `invalid_request`: an argument or input is invalid.
    - `needs_confirmation`: the call needs a confirmation, or an option that accepts its risk.
    - `needs_key`: an access key is required.
    - `node_down`, `node_up`: the node must be running, or must be stopped.
    - `not_found`: the node, site, task or access key is unknown.
    - `not_ready`: the same call will succeed later.
    - `nothing_staged`: there is nothing to plan or commit.
    - `old_version`: a node must be upgraded.
    - `refused`: the node rejected the request without a code.
    - `staging_conflict`: another staged change must be cleared or committed first.
    - `stale_plan`: the ring has changed since the plan was made.
    - `task_ended`, `timeout`, `unhealthy`: the codes of TaskEnded, Unfinished and Unhealthy.
    - `unsafe`: too few nodes, replicas or admin keys would remain.
    - `wrong_state`: the state of the node or task does not allow the change.
    """

    code: str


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
        self.code: str = code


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
