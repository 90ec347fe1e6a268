"""The operations of the API, and the matching of requests to them.

Paths are split before they are decoded, so `%2F` in a name is not a separator and `%FF` is a byte.
Starlette's router would see an already decoded path.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple
from urllib.parse import unquote_to_bytes

from starlette.responses import Response

from dynamo.frontends.asgi.responses import HttpError
from dynamo.frontends.gateway import batch, crdts, keys, names, pages, schemas
from dynamo.frontends.gateway.call import Call
from dynamo.frontends.gateway.parameters import (
    NAMES,
    OPTIONS,
    PLACEHOLDER,
    READ_OPTIONS,
    from_base64url,
    invalid,
    parse_query,
    split_query,
)

ROOT = "/v1/buckets"
BUCKET, GROUP = ROOT + "/{bucket}", ROOT + "/{bucket}/groups/{group}"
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
_NAMES = ("prefix", "after", "limit", "r", "sites", "timeout")
_PAGE = (*_NAMES, "values")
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
_BUCKETS = ApiOperation("GET", ROOT, "listBuckets", "List the buckets", names.list_buckets,
                        _NAMES, None, schemas.Buckets)  # fmt: skip
_GROUPS = ApiOperation("GET", "/groups", "listGroups", "List a bucket's groups", names.list_groups,
                       _NAMES, None, schemas.Groups)  # fmt: skip


def _below(root: str, operation: ApiOperation) -> ApiOperation:
    path = root + operation.path
    more = [name for name in NAMES if f"{{{name}}}" in path]
    if root == GROUP and "key" in more:
        more.append("key_type")
    return operation._replace(
        path=path,
        name=operation.name + ("InGroup" if root == GROUP else ""),
        parameters=(*operation.parameters, *more, "path_encoding"),
    )


OPERATIONS = (
    _BUCKETS,
    *(_below(BUCKET, operation) for operation in (*_COMMON, _SCAN, _GROUPS)),
    *(_below(GROUP, operation) for operation in (*_COMMON, _RANGE)),
)
_BY_PATH = {
    path: {operation.method: operation for operation in OPERATIONS if operation.path == path}
    for path in {operation.path for operation in OPERATIONS}
}


def match(method: str, raw_path: bytes, raw_query: bytes) -> tuple[ApiOperation, dict[str, Any]]:
    """Return a request's operation, and its parameters together with the names in its path."""
    query = split_query(raw_query) if raw_query else {}
    path, in_path = _split(raw_path)
    if "key" in query and "key" not in in_path:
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
    is_base64 = parsed.get("path_encoding") == "base64url"
    for name, raw in in_path.items():
        if name not in parsed:
            parsed[name] = from_base64url(name, raw) if is_base64 else raw
        elif raw not in (b"", PLACEHOLDER.encode()):
            raise invalid(f"with ?{name}=, the {name} in the path must be {PLACEHOLDER}")
    return operation, parsed


def _split(raw_path: bytes) -> tuple[str, dict[str, bytes]]:
    """Return the path's template and its decoded names. A key may contain slashes."""
    segments = [*map(unquote_to_bytes, raw_path.split(b"/"))]
    if segments[:3] != [b"", b"v1", b"buckets"]:
        return "", {}
    if len(segments) == 3:
        return ROOT, {}
    path, in_path, rest = BUCKET, {"bucket": segments[3]}, segments[4:]
    if len(rest) > 1 and rest[0] == b"groups":
        path, in_path["group"], rest = GROUP, rest[1], rest[2:]
    if not rest or not rest[0].isalpha():
        return "", {}
    path += "/" + rest[0].decode()
    if len(rest) > 1:
        path, in_path["key"] = path + "/{key}", b"/".join(rest[1:])
    return path, in_path
