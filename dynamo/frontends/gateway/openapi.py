"""Build the OpenAPI 3.1 document from the route table, the parameters and the body types."""

from __future__ import annotations

from inspect import cleandoc
from typing import Any

import msgspec

from dynamo.core.version import VERSION
from dynamo.frontends.gateway import health, schemas, values
from dynamo.frontends.gateway.parameters import NAMES, PARAMETERS
from dynamo.frontends.gateway.routes import OPERATIONS, VALUE, ApiOperation

Json = dict[str, Any]

DESCRIPTION = (
    "The HTTP API of a dynamo ring. To update a value, "
    "send the Dynamo-Context header of your read with the write: concurrent values are "
    "then kept as siblings instead of being overwritten."
)
ERRORS = {
    400: "The request is invalid.",
    401: "The bearer token is missing or invalid.",
    403: "The access key lacks permission, or the Host or Origin header is not allowed.",
    404: "The key has no value, or there is no such route.",
    408: "The body did not arrive in time.",
    409: "The key has siblings, too many siblings, or a value of another type.",
    412: "If-Match or If-None-Match is not satisfied. Nothing was changed.",
    413: "The body or value is too large.",
    415: "The Content-Type or Content-Encoding is not supported.",
    429: "The gateway or the ring is overloaded. Nothing was done.",
    500: "An internal error.",
    503: "Too few nodes responded. Nothing was done.",
    504: "The outcome is unknown: the write may have been applied, or may be applied later.",
}
REQUEST_HEADERS = {
    "If-Match": "Proceed only if the ETag is one of these, or with `*` if the key has a value.",
    "If-None-Match": "Proceed only if the ETag is none of these, or with `*` if there is no value.",
    "Dynamo-Context": "The context of a read. The write replaces only what that read returned.",
}
RESPONSE_HEADERS = {
    "ETag": "Identifies this version, for If-Match and If-None-Match.",
    "Dynamo-Context": "The causal context to send with the next write of this key.",
    "Dynamo-Expires-At": "The Unix time at which the value expires, if it has a TTL.",
    "Dynamo-Siblings": "The number of values, if concurrent ones remain after the write.",
    "Dynamo-Degraded": "`true` if `always_available` allowed a response without a quorum.",
}
HEALTH_CHECKS = {
    health.LIVE: ("checkLiveness", "Check that the gateway is running", ()),
    health.READY: ("checkReadiness", "Check that enough nodes respond for a quorum", (429, 503)),
}
REFERENCE = "#/components/schemas/{name}"
BINARY = {"type": "string", "format": "binary"}


def document(authenticated: bool) -> Json:
    """Return the document. With `authenticated`, every operation requires a bearer token."""
    paths: Json = {path: {"get": _health_check(*check)} for path, check in HEALTH_CHECKS.items()}
    for operation in OPERATIONS:
        paths.setdefault(operation.path, {})[operation.method.lower()] = _operation(operation)
    bodies = [kind for each in OPERATIONS for kind in (each.request, each.response)]
    kinds: list[type] = [schemas.Error, schemas.Conflict, schemas.Health]
    kinds += [kind for kind in bodies if kind is not None and kind is not VALUE]
    _, components = msgspec.json.schema_components(kinds, ref_template=REFERENCE)
    for schema in components.values():
        schema["description"] = cleandoc(schema["description"])
    return {
        "openapi": "3.1.0",
        "info": {"title": "dynamo gateway", "version": VERSION, "description": DESCRIPTION},
        "paths": paths,
        "security": [{"bearer": []}] if authenticated else [],
        "components": {
            "schemas": components,
            "securitySchemes": {"bearer": {"type": "http", "scheme": "bearer"}},
        },
    }


def _health_check(name: str, summary: str, errors: tuple[int, ...]) -> Json:
    success = {"description": "Success.", "content": _content(schemas.Health)}
    return {
        "operationId": name,
        "summary": summary,
        "parameters": [],
        "security": [],
        "responses": {"200": success} | {str(status): _error(status) for status in errors},
    }


def _error(status: int) -> Json:
    return {"description": ERRORS[status], "content": _content(schemas.Error)}


def _operation(operation: ApiOperation) -> Json:
    is_write = operation.method in ("PUT", "DELETE")
    headers = [*REQUEST_HEADERS][: 3 if is_write else 2 if "wait" in operation.parameters else 0]
    parameters = [
        *map(_parameter, sorted(operation.parameters, key=lambda name: name not in NAMES)),
        *({"name": name, "in": "header", **_header(REQUEST_HEADERS[name])} for name in headers),
    ]
    described = {
        "operationId": operation.name,
        "summary": operation.summary,
        "parameters": parameters,
        "responses": _responses(operation, conditional=bool(headers)),
    }
    if operation.request is None:
        return described
    return described | {"requestBody": {"required": True, "content": _content(operation.request)}}


def _parameter(name: str) -> Json:
    _, schema, description = PARAMETERS[name]
    place = {"in": "path", "required": True} if name in NAMES else {"in": "query"}
    return {"name": name, **place, "description": description, "schema": schema}


def _responses(operation: ApiOperation, conditional: bool) -> Json:
    is_read = operation.method == "GET"
    impossible = {*(() if operation.request else (408, 415)), *(() if conditional else (412,))}
    responses: Json = {
        str(status): _error(status)
        for status in ERRORS
        if status not in impossible and not (is_read and status == 504)
    }
    success: Json = {"description": "Success."}
    if operation.response is not None:
        success["content"] = _content(operation.response)
    if conditional:
        of_read = [*RESPONSE_HEADERS][: 3 if "key" in operation.parameters else 1]
        names = of_read if is_read else ["ETag", "Dynamo-Context", "Dynamo-Siblings"]
        success["headers"] = {name: _header(RESPONSE_HEADERS[name]) for name in names}
    if conditional and is_read:
        responses["304"] = {"description": "Nothing has changed."}
    if "always_available" in operation.parameters:
        degraded = {"Dynamo-Degraded": _header(RESPONSE_HEADERS["Dynamo-Degraded"])}
        for response in (success, responses["304"], responses["409"]) if is_read else (success,):
            response["headers"] = response.get("headers", {}) | degraded
    if operation.response is VALUE:
        responses["404"]["headers"] = responses["409"]["headers"] = success["headers"]
        responses["409"]["content"] = _content(schemas.Conflict)
    responses["204" if operation.response is None else "200"] = success
    return dict(sorted(responses.items()))


def _header(description: str) -> Json:
    return {"description": description, "schema": {"type": "string"}}


def _content(kind: type) -> Json:
    if kind is not VALUE:
        return {values.JSON: {"schema": {"$ref": REFERENCE.format(name=kind.__name__)}}}
    return {
        values.JSON: {"schema": {}},
        values.TEXT: {"schema": {"type": "string"}},
        values.BYTES: {"schema": BINARY},
        values.STORED: {"schema": BINARY},
    }
