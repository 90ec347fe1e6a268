"""The syntax of header fields: lists, media types and Accept (RFC 9110, sections 5 and 12)."""

from __future__ import annotations

import re

from starlette.types import Scope

from dynamo.frontends.asgi.responses import HttpError

_SINGLETONS = (b"authorization", b"content-type")
# A quoted string can contain the separator. An unclosed one extends to the end of the field.
_QUOTED = r'"(?:[^"\\]|\\.)*+"?'
_MEMBER = re.compile(rf'(?:{_QUOTED}|[^",])++')
_PARAMETER = re.compile(rf'(?:{_QUOTED}|[^";])++')
_WEIGHT = re.compile(r"[01](\.[0-9]*)?|\.[0-9]+")  # old Java clients send q=.2


def invalid(message: str) -> HttpError:
    return HttpError(400, message, error="InvalidHeader")


def combined(scope: Scope) -> dict[bytes, bytes]:
    """Return the request headers. Repeated lists are joined with commas."""
    headers: dict[bytes, bytes] = {}
    for name, value in scope["headers"]:
        if name not in headers:
            headers[name] = value
        elif name not in _SINGLETONS:
            headers[name] += b", " + value
        elif value != headers[name]:
            raise invalid(f"the request has two different {name.decode().title()} headers")
    return headers


def members(field: str) -> list[str]:
    """Split a case-insensitive list, and drop its empty members."""
    return [*filter(None, map(str.strip, _MEMBER.findall(field.lower())))]


def media(member: str) -> tuple[str, dict[str, str]]:
    """Split a media type or range from its parameters."""
    kind, _, rest = member.partition(";")
    pairs = (parameter.partition("=") for parameter in _PARAMETER.findall(rest))
    parameters = {
        name.strip(): text.strip().strip('"').replace("\\", "") for name, _, text in pairs
    }
    return kind.strip(), parameters


def weight(accept: str, media_type: str) -> float:
    """Return the weight of the most specific range in Accept that has this type, or 0."""
    weights = {kind: parameters.get("q", "1") for kind, parameters in map(media, members(accept))}
    for kind in (media_type, media_type.partition("/")[0] + "/*", "*/*"):
        if kind in weights:
            return float(weights[kind]) if _WEIGHT.fullmatch(weights[kind]) else 1
    return 0
