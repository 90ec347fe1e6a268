"""The If-Match and If-None-Match headers (RFC 9110, section 13)."""

from __future__ import annotations

import re
from typing import NamedTuple

from starlette.responses import Response

from dynamo.client.protocol.outcomes import OLD_READ
from dynamo.frontends.asgi.responses import HttpError
from dynamo.frontends.gateway import fields

ANY = "*"
WEAK = "W/"
WEAK_HINT = (
    "If-Match has a weak ETag, which never matches. A proxy that compresses responses adds the "
    "W/ prefix: remove it, or turn compression off in the proxy"
)
# Quotes are optional, because shells remove them and `dynamo get --json` prints none.
_TAG = re.compile(r'(W/)?(?:"([^"]*)"|([^"\s*]+))')
_ITEM = re.compile(r'(?:"[^"]*"|[^,])+')  # a quoted tag can contain commas


class Conditions(NamedTuple):
    """Each field is None without its header, or else (ANY,) or a tuple of entity tags."""

    match: tuple[str, ...] | None = None
    none_match: tuple[str, ...] | None = None

    @classmethod
    def parse(cls, match: str | None, none_match: str | None) -> Conditions:
        return cls(_tags("If-Match", match), _tags("If-None-Match", none_match) or None)

    def is_match(self, etag: str, exists: bool) -> bool:
        """Whether If-Match is satisfied. A weak tag never satisfies it."""
        return self.match is None or (exists if self.match == (ANY,) else f'"{etag}"' in self.match)

    def is_none_match(self, etag: str, exists: bool) -> bool:
        """Whether If-None-Match is satisfied. Weak tags count, because proxies weaken them."""
        tags = self.none_match or ()
        return not (exists if tags == (ANY,) else f'"{etag}"' in tags or f'{WEAK}"{etag}"' in tags)

    def without_etag(self, response: Response) -> Response:
        """Evaluate the conditions of a successful GET that has no ETag: only * matches."""
        if self.match not in (None, (ANY,)):
            raise failed(required=self)
        return Response(None, 304) if self.none_match == (ANY,) else response


NONE = Conditions()


def _tags(name: str, header: str | None) -> tuple[str, ...] | None:
    if header is None:
        return None
    if header == ANY:
        return (ANY,)
    tags = []
    for item in filter(None, map(str.strip, _ITEM.findall(header))):
        tag = _TAG.fullmatch(item)
        if tag is None:
            raise fields.invalid(f"{name} must be * or a list of ETag values, not {header!r:.60}")
        tags.append(f'{tag[1] or ""}"{tag[2] or tag[3] or ""}"')
    return tuple(tags)


def failed(has_switched: bool = False, required: Conditions = NONE) -> HttpError:
    """`has_switched` means that the gateway has used an earlier ring at the same addresses."""
    message = "the current state does not satisfy If-Match or If-None-Match; nothing was changed"
    if any(tag.startswith(WEAK) for tag in required.match or ()):
        message += f". {WEAK_HINT}"
    return HttpError(412, f"{message}. {OLD_READ}" if has_switched else message)
