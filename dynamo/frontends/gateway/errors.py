"""Translate the client's exceptions to HTTP errors."""

from __future__ import annotations

import math

from dynamo.client import errors
from dynamo.client.protocol.outcomes import rename_option
from dynamo.frontends.asgi.responses import HttpError

# The first match wins. Any other error is a 503.
STATUSES: dict[type[Exception], int] = {
    errors.AccessDenied: 403,
    errors.ConflictError: 409,
    errors.WrongType: 409,
    errors.TooManySiblings: 409,
    errors.PreconditionFailed: 412,
    errors.ValueTooLarge: 413,
    errors.Overloaded: 429,
    ValueError: 400,
}


def http_error(error: errors.DynamoError) -> HttpError:
    """Return the response for a failed call: 504 exactly if a write may have been applied."""
    rename_option(error, "?always_available=true")
    if error.maybe_applied:
        status = 504
    else:
        status = next((code for kind, code in STATUSES.items() if isinstance(error, kind)), 503)
    headers = None
    if status in (429, 503):
        headers = {"Retry-After": str(max(1, math.ceil(getattr(error, "retry_after", 0))))}
    return HttpError(
        status,
        str(error),
        error=type(error).__name__,
        maybe_applied=error.maybe_applied,
        headers=headers,
    )
