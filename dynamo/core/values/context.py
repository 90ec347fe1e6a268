"""Causal contexts: tamper-proof tokens that record which versions of a key a client has seen.

    token = version u8 | tag 10 bytes | msgpack [actor, n, actor, n, ...]

The tag is a hash of the full key and the body, keyed with the cluster secret. A valid context may
contain dots that the receiver has not seen, so only the tag distinguishes it from a forgery. A
forged `(actor, 2^62)` would supersede unread writes (D4). Including the key prevents a context from
being used for another key.

A client cannot merge two contexts, so it sends them *joined* to replace what either covers.

    joined = 0x02 | msgpack [token, token, ...]
"""

from __future__ import annotations

from functools import lru_cache, reduce
from hashlib import blake2b
from hmac import compare_digest
from struct import Struct

import msgspec

from dynamo.core.base.messages import Malformed
from dynamo.core.values.causal_context import merge_contexts
from dynamo.core.values.dvv import ACTOR_BYTES, COUNTER_MAX, Clock, Context

VERSION = 1
TAG_BYTES = 10
_START = 1 + TAG_BYTES
ONE_ACTOR = b"\x92"  # first byte of a body with one (actor, counter) pair
JOINED = b"\x02"
JOINED_MAX = 256  # contexts in one token

_key_size = Struct(">H").pack
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[bytes | int]).decode
_decode_joined = msgspec.msgpack.Decoder(list[bytes]).decode


def seal(secret: bytes, key: bytes, clock: Clock) -> bytes:
    """Return the client context that covers every write in `clock`."""
    if len(clock) == 1:
        actor, n, _ = clock[0]
        body = _encode((actor, n))
    else:
        flat: list[bytes | int] = []
        for actor, n, _ in clock:
            flat += (actor, n)
        body = _encode(flat)
    return b"\x01" + _tag(secret, key, body) + body


def seal_context(secret: bytes, key: bytes, context: Context) -> bytes:
    """Seal an arbitrary version vector as a context."""
    return seal(secret, key, [(actor, n, []) for actor, n in sorted(context.items())])


def unseal(secret: bytes, key: bytes, token: bytes) -> Context:
    """Verify and decode a context. Raises `Malformed` if it is for another key or cluster."""
    if len(token) >= _START and token[0] == VERSION:
        body = token[_START:]
        if not compare_digest(token[1:_START], _tag(secret, key, body)):
            raise Malformed("the context was made for another key or another cluster")
        if body[:1] == ONE_ACTOR:  # the tag proves that the body is well formed
            actor, n = _decode(body)
            return {actor: n}  # type: ignore[dict-item]
        parts = iter(_decode(body))
        return dict(zip(parts, parts, strict=True))  # type: ignore[arg-type]
    if token[:1] == JOINED:
        return reduce(merge_contexts, [unseal(secret, key, part) for part in split(token)])
    return peek(token)


def join(tokens: list[bytes]) -> bytes:
    """Return one token that covers what any of these sealed contexts covers."""
    return tokens[0] if len(tokens) == 1 else JOINED + _encode(tokens)


def split(token: bytes) -> list[bytes]:
    """Return the contexts that a token consists of. Raises `Malformed`."""
    if token[:1] != JOINED:
        return [token]
    try:
        parts = _decode_joined(token[1:])
    except msgspec.DecodeError as error:
        raise Malformed(f"not a context: {error}") from None
    if not 1 < len(parts) <= JOINED_MAX or any(part[:1] == JOINED for part in parts):
        raise Malformed("not a context")
    return parts


def peek(token: bytes) -> Context:
    """Decode a context without verifying it. For clients only, never nodes (D4)."""
    if not token:
        return {}
    if token[0] != VERSION or len(token) < _START:
        if token[:1] == JOINED:
            return reduce(merge_contexts, map(peek, split(token)))
        raise Malformed("the context has an unknown version")
    try:
        flat = _decode(token[_START:])
    except msgspec.DecodeError as error:
        raise Malformed(f"not a context: {error}") from None
    if len(flat) % 2:
        raise Malformed("the context has an actor without a counter")
    context: Context = {}
    for actor, n in zip(flat[::2], flat[1::2], strict=True):
        if not isinstance(actor, bytes) or len(actor) != ACTOR_BYTES or not isinstance(n, int):
            raise Malformed("not a context")
        if not 0 < n <= COUNTER_MAX:
            raise Malformed("the context has a counter out of range")
        context[actor] = n
    return context


@lru_cache(maxsize=4)
def _keyed(secret: bytes) -> blake2b:
    """Return a cached keyed hash. Copying it costs half as much as keying a new one."""
    return blake2b(digest_size=TAG_BYTES, key=secret)


def _tag(secret: bytes, key: bytes, body: bytes) -> bytes:
    tag = _keyed(secret).copy()
    tag.update(_key_size(len(key) & 0xFFFF) + key + body)
    return tag.digest()
