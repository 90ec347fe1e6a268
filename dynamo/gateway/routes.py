"""The operations of the API, and the matching of requests to them.

Paths are split before they are decoded, so `%2F` in a name is not a separator and `%FF` is a byte.
Starlette's router would see an already decoded path.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple
from urllib.parse import unquote_to_bytes

from starlette.responses import Response

from dynamo.gateway import batch, crdts, keys, pages, schemas
from dynamo.gateway.call import Call
from dynamo.gateway.parameters import (
    NAMES,
    OPTIONS,
    PLACEHOLDER,
    READ_OPTIONS,
    invalid,
    parse_query,
    split_query,
)
from dynamo.web.responses import HttpError

BUCKET, GROUP = "/v1/buckets/{bucket}", "/v1/buckets/{bucket}/groups/{group}"
VALUE = bytes  # as a body type: a stored value, in any media type


class ApiOperation(NamedTuple):
    """One method of one path. `request` and `response` are body types, or None for no body."""

    method: str
    path: str
    name: str
    summary: str
    handler: Callable[[Call], Awaitable[Response]]
    parameters: tuple[str, ...]
    request: type | None = None
    response: type | None = None


_WATCH = (*READ_OPTIONS, "wait")
_WRITE = (*OPTIONS, "ttl")
_PAGE = ("prefix", "after", "limit", "values", "r", "sites", "timeout")
# Available in buckets and in groups.
_COMMON = (
    ApiOperation("GET", "/keys/{key}", "get", "Read or watch a key", keys.get,
                 (*_WATCH, "format"), None, VALUE),
    ApiOperation("PUT", "/keys/{key}", "put", "Store a value", keys.put,
                 (*_WRITE, "keep_ttl"), VALUE),
    ApiOperation("DELETE", "/keys/{key}", "delete", "Delete a key", keys.delete, OPTIONS),
    ApiOperation("POST", "/batch", "batch", "Read, write and delete many keys", batch.post,
                 OPTIONS, schemas.Batch, schemas.Outcomes),
    ApiOperation("GET", "/counters/{key}", "getCounter", "Read or watch a counter",
                 crdts.get_counter, _WATCH, None, schemas.CounterValue),
    ApiOperation("POST", "/counters/{key}", "increment", "Add to a counter", crdts.increment,
                 _WRITE, schemas.Increment),
    ApiOperation("GET", "/sets/{key}", "getSet", "Read or watch a set", crdts.get_set,
                 _WATCH, None, schemas.SetValue),
    ApiOperation("POST", "/sets/{key}", "updateSet", "Add and remove set elements",
                 crdts.update_set, _WRITE, schemas.SetUpdate),
)  # fmt: skip
_SCAN = ApiOperation("GET", "/keys", "list", "List a bucket", pages.scan, _PAGE, None, schemas.Page)
_RANGE = ApiOperation(
    "GET", "/keys", "range", "Read or watch a group's keys in order", pages.range_,
    (*_PAGE, "start", "stop", "reverse", "key_type", "wait"), None, schemas.Page,
)  # fmt: skip


def _below(root: str, operation: ApiOperation) -> ApiOperation:
    path = root + operation.path
    more = [name for name in NAMES if f"{{{name}}}" in path]
    if root == GROUP and "key" in more:
        more.append("key_type")
    return operation._replace(
        path=path,
        name=operation.name + ("InGroup" if root == GROUP else ""),
        parameters=(*operation.parameters, *more),
    )


OPERATIONS = (
    *(_below(BUCKET, operation) for operation in (*_COMMON, _SCAN)),
    *(_below(GROUP, operation) for operation in (*_COMMON, _RANGE)),
)
_BY_PATH = {
    path: {operation.method: operation for operation in OPERATIONS if operation.path == path}
    for path in {operation.path for operation in OPERATIONS}
}


def match(method: str, raw_path: bytes, raw_query: bytes) -> tuple[ApiOperation, dict[str, Any]]:
    """Return a request's operation, and its parameters together with the names in its path."""
    query = split_query(raw_query) if raw_query else {}
    path, names = _split(raw_path)
    if "key" in query and "key" not in names:
        path += "/{key}"
    methods = _BY_PATH.get(path)
    if methods is None:
        shown = raw_path[:200].decode("latin-1")
        raise HttpError(404, f"there is no route {shown}: /openapi.json lists the routes")
    operation = methods.get("GET" if method == "HEAD" else method)
    if operation is None:
        allowed = ", ".join([*methods, "HEAD"] if "GET" in methods else methods)
        raise HttpError(405, f"{path} supports {allowed}", headers={"Allow": allowed})
    parsed = parse_query(query, operation.parameters)
    for name, raw in names.items():
        if name not in parsed:
            parsed[name] = unquote_to_bytes(raw)
        elif raw not in (b"", PLACEHOLDER.encode()):
            raise invalid(f"with ?{name}=, the {name} in the path must be {PLACEHOLDER}")
    return operation, parsed


def _split(raw_path: bytes) -> tuple[str, dict[str, bytes]]:
    """Return the path's template and its undecoded names. A key may contain slashes."""
    if not raw_path.startswith(b"/v1/buckets/"):
        return "", {}
    path, names = BUCKET, {}
    names["bucket"], _, rest = raw_path.removeprefix(b"/v1/buckets/").partition(b"/")
    if rest.startswith(b"groups/"):
        path = GROUP
        names["group"], _, rest = rest.removeprefix(b"groups/").partition(b"/")
    resource, slash, key = rest.partition(b"/")
    if slash:
        names["key"] = key
    return f"{path}/{resource.decode('latin-1')}{'/{key}' if slash else ''}", names
