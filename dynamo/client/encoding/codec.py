"""Codecs. A stored payload is a one-byte codec tag followed by the encoded value.

DO NOT RENUMBER the tags: they are part of the storage format.

    1  MessagePack ("auto", see `values`)
    2  raw bytes ("raw")
    3  JSON in UTF-8 ("json")
    4  text in UTF-8 ("utf8")
    5  a CRDT, built by nodes (see `core.values.crdt`); its elements use "auto"
    6  pickle ("pickle")
    128..255  custom codecs

Every reader decodes tags 1 to 5, whichever codec it writes with. Only a bucket with
`codec="pickle"` decodes tag 6, because unpickling can run arbitrary code.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from operator import itemgetter
from typing import Any, Protocol

import msgspec

from dynamo.client.encoding import json_text, undeclared, values
from dynamo.client.encoding.comparison import Path, difference, shown_path
from dynamo.client.encoding.typed import Typed
from dynamo.client.errors import CodecError, ConfigurationError
from dynamo.client.merge import Merge, Undecided, discards_siblings
from dynamo.core.base.sort_keys import SortKey

AUTO, RAW, JSON, UTF8, CONVERGENT, PICKLE = 1, 2, 3, 4, 5, 6
CUSTOM_TAG_MIN, CUSTOM_TAG_MAX = 128, 255
# An infinity or NaN in MessagePack. Other data can contain these bytes too.
_NON_FINITE = re.compile(rb"\xcb[\x7f\xff][\xf0-\xff]")
_tag_of, _without_tag = itemgetter(0), itemgetter(slice(1, None))


class Codec(Protocol):
    """The interface of a custom codec: `encode`, and its inverse `decode`.

        class Compressed:
            def encode(self, value): return zlib.compress(value)
            def decode(self, data): return zlib.decompress(data)

        pages = kv.bucket("pages", codec=Compressed())

    The optional `tag`, from 128 to 255 (the default), is stored with each value to identify the
    codec. Codecs that share a bucket need different tags, and a tag must never change. The optional
    `name` appears in error messages and defaults to the class name.
    """

    def encode(self, value: Any, /) -> bytes:
        """Return the value as bytes, without the tag. Any exception becomes a CodecError."""

    def decode(self, data: bytes, /) -> Any:
        """Return the value that `data` encodes. Any exception becomes a CodecError."""


# --- built-in codecs


def _raw_encode(value: Any) -> bytes:
    if not isinstance(value, bytes | bytearray | memoryview):
        raise TypeError(f"codec 'raw' takes bytes, not {type(value).__name__}")
    return bytes(value)


def _utf8_encode(value: Any) -> bytes:
    if not isinstance(value, str):
        raise TypeError(f"codec 'utf8' takes str, not {type(value).__name__}")
    return value.encode()


def _json_fallback(value: Any) -> str:
    if not values.is_markup(value):
        raise TypeError(f"codec 'json' does not support {type(value).__name__}")
    return str.__str__(value)


_to_json = msgspec.json.Encoder(enc_hook=_json_fallback).encode
_to_msgpack = msgspec.msgpack.Encoder(enc_hook=_json_fallback).encode


def _json_encode(value: Any) -> bytes:
    data = _to_json(value)
    json_text.check_depth(data)
    if b"null" in data:  # msgspec writes that for the infinities and NaN too
        with suppress(OverflowError, TypeError):  # MessagePack lacks large integers, for example
            if not _NON_FINITE.search(_to_msgpack(value)):
                return data
        _reject_non_finite(msgspec.to_builtins(value, enc_hook=_json_fallback, str_keys=True), ())
    return data


def _reject_non_finite(value: Any, path: Path) -> None:
    if isinstance(value, float) and not math.isfinite(value):
        raise ValueError(
            f"{shown_path(path)} is {value}, which JSON cannot represent: store None or text, or "
            "use the default codec"
        )
    if isinstance(value, Mapping | list | tuple):
        for name, item in value.items() if isinstance(value, Mapping) else enumerate(value):
            _reject_non_finite(item, (*path, name))


def _raw_decode(data: bytes) -> bytes:
    return data


def _utf8_decode(data: bytes) -> str:
    return data.decode()


def _convergent_decode(data: bytes) -> Any:
    from dynamo.core.values import crdt

    payload = crdt.CRDT_TAG + data
    if (elements := decode_set(payload)) is not None:
        return elements
    return crdt.value(crdt.decode(payload), lambda held: _DECODE[held[0]](held[1:]))


def decode_set(payload: bytes) -> set[Any] | None:
    """Decode a set CRDT without running Python code for each element.

    Returns None for another type, for elements with another codec than "auto", and for invalid
    data. The caller then uses `crdt.decode`, which reports the exact error.
    """
    from dynamo.core.values import crdt, packed

    with suppress(Exception):  # decoding an extension type may raise anything
        state = packed.decode(payload)
        if state.kind == crdt.SET:
            elements = packed.set_elements(state)
            if set(map(_tag_of, elements)) <= {AUTO}:
                return set(map(values.decode, map(_without_tag, elements)))
    return None


_TAG_OF = {"auto": AUTO, "raw": RAW, "json": JSON, "utf8": UTF8, "pickle": PICKLE}
_ENCODE: dict[int, Callable[[Any], bytes]] = {
    AUTO: values.encode,
    RAW: _raw_encode,
    JSON: _json_encode,
    UTF8: _utf8_encode,
}
_DECODE: dict[int, Callable[[bytes], Any]] = {
    AUTO: values.decode,
    RAW: _raw_decode,
    JSON: msgspec.json.decode,
    UTF8: _utf8_decode,
    CONVERGENT: _convergent_decode,
}


def _built_in(tag: int) -> tuple[Callable[[Any], bytes], Callable[[bytes], Any]]:
    if tag != PICKLE:
        return _ENCODE[tag], _DECODE[tag]
    from dynamo.client.encoding import pickling  # never in _DECODE, which every client uses

    return pickling.encode, pickling.decode


# --- custom codecs


def _checked(codec: Any) -> tuple[int, str, Callable[[Any], bytes]]:
    """Validate a custom codec and return its tag, name and encoder."""
    name = getattr(codec, "name", None) or getattr(codec, "__name__", type(codec).__name__)
    lacking = [
        f"{method}({argument})"
        for method, argument in (("encode", "value"), ("decode", "data"))
        if not callable(getattr(codec, method, None))
    ]
    if lacking:
        raise ConfigurationError(
            f"codec {name!r} lacks {' and '.join(lacking)}: use {', '.join(_TAG_OF)}, or an object "
            "that has both"
        )
    if isinstance(codec, type):
        _check_class(codec)
    tag = getattr(codec, "tag", CUSTOM_TAG_MAX)
    if type(tag) is not int or not CUSTOM_TAG_MIN <= tag <= CUSTOM_TAG_MAX:
        raise ConfigurationError(
            f"codec {name!r} has tag {tag!r}; custom tags must be {CUSTOM_TAG_MIN} to "
            f"{CUSTOM_TAG_MAX}"
        )
    encode = codec.encode

    def encoded(value: Any) -> bytes:
        data = encode(value)
        if isinstance(data, bytes):
            return data
        try:
            return bytes(memoryview(data))
        except TypeError:
            raise TypeError(
                f"encode() of codec {name!r} returned {type(data).__name__}, not bytes"
            ) from None

    return tag, name, encoded


def _check_class(codec: Any) -> None:
    """Reject a codec class passed in place of an instance, unless its methods are static."""
    import inspect
    from annotationlib import Format

    try:
        inspect.signature(codec.encode, annotation_format=Format.FORWARDREF).bind(None)
    except TypeError:
        raise ConfigurationError(
            f"codec {codec.__name__} is a class: pass an instance, {codec.__name__}()"
        ) from None
    except ValueError:
        pass  # written in C, and has no signature


class Coder:
    """Encodes values with a bucket's codec, and decodes payloads according to their tags."""

    __slots__ = ("_custom", "_decode", "_dump", "_encode", "_tag", "_typed", "name", "type")

    def __init__(self, codec: str | Codec = "auto", type_: Any = None) -> None:
        self.type = type_
        self._custom: Codec | None = None
        if isinstance(codec, str):
            if codec not in _TAG_OF:
                raise ConfigurationError(
                    f"codec {codec!r} is unknown: use {', '.join(_TAG_OF)}, or a Codec object"
                )
            self.name = codec
            tag = _TAG_OF[codec]
            self._encode, decode = _built_in(tag)
        else:
            tag, self.name, self._encode = _checked(codec)
            self._custom = codec
            decode = codec.decode
        self._decode = decode
        self._typed: Typed | None = None
        self._dump = self._encode
        if type_ is not None:
            self._typed = Typed(type_, None if self._custom else self.name, self._encode, decode)
            self._dump = self._typed.dump
        self._tag = bytes([tag])

    @property
    def is_custom(self) -> bool:
        """Return whether the bucket uses a custom codec."""
        return self._custom is not None

    def encode(self, key: SortKey, value: Any) -> bytes:
        """The payload that stores `value`. Raises CodecError, which names the key."""
        try:
            return self._tag + self._dump(value)
        except Exception as error:  # custom codecs and classes may raise anything
            raise self._encoding_error(key, error) from error

    def _encoding_error(self, key: SortKey, error: Exception) -> CodecError:
        if key == "":  # a part of a value, such as the element of a set
            return CodecError(f"the value cannot be encoded: {error}", codec=self.name)
        text = f"the value for {key!r} cannot be encoded: {error}"
        return CodecError(text, key=key, codec=self.name)

    def decode(self, key: SortKey, payload: bytes) -> Any:
        """Decode a payload. Raises CodecError if it is invalid or does not match the type."""
        try:
            decode = self._decode if payload[:1] == self._tag else self._other_decoder(payload)
            value = decode(payload[1:])
            return value if self._typed is None else self._typed.load(value)
        except Exception as error:
            raise CodecError(
                f"the value stored under {key!r} cannot be decoded: {error}",
                key=key,
                codec=self.name,
            ) from error

    def encode_derived(self, key: SortKey, value: Any, sources: list[bytes], merge: Merge) -> bytes:
        """Encode a value that was computed from stored payloads, keeping their undeclared fields.

        Raises Undecided if only a newer class can merge those fields.
        """
        payload = self.encode(key, value)
        if self._typed is None:
            return payload
        sources = sources[:1] if len(set(sources)) == 1 else sources
        fields = [self._undeclared_fields(self._typed, source) for source in sources]
        if len(sources) > 1 and any(fields):
            chosen = self._chosen_sibling(key, sources, merge)
            fields = fields if chosen is None else [fields[chosen]]
        if not any(fields):
            return payload
        try:
            return self._with_fields(self._typed, value, payload, list(filter(None, fields)))
        except Exception as error:
            if len(fields) > 1:
                raise Undecided from error
            raise self._encoding_error(key, error) from error

    def _chosen_sibling(self, key: SortKey, sources: list[bytes], merge: Merge) -> int | None:
        """Return the position of the sibling that a merge function chooses, if any."""
        siblings = [self.decode(key, source) for source in sources]
        merged = merge(list(siblings))
        unchanged = (self.decode(key, source) for source in sources)
        equal = [n for n, sibling in enumerate(unchanged) if not difference(merged, sibling)]
        if len(equal) > 1 and not discards_siblings(merge):  # only undeclared fields differ
            return None
        return next((n for n in equal if siblings[n] is merged), None)

    def _undeclared_fields(self, typed: Typed, payload: bytes) -> undeclared.Found | None:
        """Return the fields of a valid payload that the bucket's type does not declare."""
        decode = self._decode if payload[:1] == self._tag else self._other_decoder(payload)
        # Decoded twice, because a validator may change its input.
        return undeclared.find(typed.load(decode(payload[1:])), decode(payload[1:]))

    def _with_fields(
        self, typed: Typed, value: Any, payload: bytes, fields: list[undeclared.Found]
    ) -> bytes:
        """Add the undeclared fields of earlier values to `payload`, which stores `value`."""
        data = payload[1:]
        additions = undeclared.additions(fields, typed.validated(value), self._decode(data))
        expected = typed.load(self._decode(data))
        for group in undeclared.groups(additions):
            extended = self._encode(undeclared.extended(self._decode(data), group))
            # A validator may read a field that the class lacks, such as one that was renamed.
            if not difference(expected, typed.load(self._decode(extended))):
                data = extended
                if len(group) == len(additions):
                    break
        return self._tag + data

    def _other_decoder(self, payload: bytes) -> Callable[[bytes], Any]:
        if not payload:
            raise ValueError("the payload is empty and has no codec tag")
        tag = payload[0]
        if tag == PICKLE:
            raise ValueError(
                'it is pickled. Pass codec="pickle" only if you trust every client that can write '
                "to the ring, because unpickling can run arbitrary code"
            )
        decode = _DECODE.get(tag)
        if decode is None:
            raise ValueError(
                f"it was written with codec tag {tag}; open the bucket with that codec"
            )
        return decode
