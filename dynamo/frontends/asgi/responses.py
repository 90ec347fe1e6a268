"""JSON responses. Errors have the same fields as those of `dynamo COMMAND --json`."""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus

import msgspec
from starlette.responses import Response


class HttpError(Exception):
    """An error that an endpoint raises to respond with a status and a JSON body.

    `error` names the cause, and defaults to the status phrase, such as "NotFound". `details` are
    additional fields of the body.
    """

    def __init__(
        self,
        status: int,
        message: str,
        *,
        error: str = "",
        maybe_applied: bool = False,
        details: Mapping[str, object] | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(message)
        self.status = status
        self.headers = headers
        self.body = {
            "error": error or HTTPStatus(status).phrase.replace(" ", ""),
            "message": message,
            "maybe_applied": maybe_applied,
            **(details or {}),
        }

    def response(self) -> Response:
        return json_response(self.body, self.status, self.headers)


def json_response(
    body: object, status: int = 200, headers: Mapping[str, str] | None = None
) -> Response:
    """Encode any value that msgspec supports."""
    return Response(msgspec.json.encode(body), status, headers, "application/json")
