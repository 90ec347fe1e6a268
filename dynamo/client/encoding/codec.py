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

from collections import Counter, OrderedDict
from collections.abc import Callable
from contextlib import suppress
from copy import copy
from dataclasses import is_dataclass
from enum import Enum
from functools import cached_property, partial
from operator import itemgetter
from typing import Any, Protocol, get_origin

import msgspec

from dynamo.client import unknown_fields
from dynamo.client.encoding import values
from dynamo.client.encoding.models import Models, models_of
from dynamo.client.errors import CodecError, ConfigurationError
from dynamo.core.base.sort_keys import SortKey

AUTO, RAW, JSON, UTF8, CONVERGENT, PICKLE = 1, 2, 3, 4, 5, 6
CUSTOM_TAG_MIN, CUSTOM_TAG_MAX = 128, 255
_convert = msgspec.convert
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
    JSON: msgspec.json.Encoder(enc_hook=_json_fallback).encode,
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

    try:
        inspect.signature(codec.encode).bind(None)
    except TypeError:
        raise ConfigurationError(
            f"codec {codec.__name__} is a class: pass an instance, {codec.__name__}()"
        ) from None
    except ValueError:
        pass  # written in C, and has no signature


# --- typed buckets


def _typed(value: Any, type_: Any) -> Any:
    """Convert a decoded value to `type_`, or raise msgspec.ValidationError."""
    if type(value) is type_:
        return value
    try:
        return _convert(value, type_)
    except msgspec.ValidationError:  # a hook makes each conversion twice as slow
        return _convert(value, type_, dec_hook=_rebuilt)


def _rebuilt(type_: Any, held: Any) -> Any:
    """Restore Counter and OrderedDict fields, which dataclasses store as plain maps."""
    kind = get_origin(type_) or type_
    return kind(held) if type(held) is dict and kind in (Counter, OrderedDict) else held


def _fitting(
    encode: Callable[[Any], bytes], decode: Callable[[bytes], Any], type_: Any
) -> Callable[[Any], bytes]:
    """Wrap `encode` to reject values that cannot be read back as `type_`.

    The wrapper decodes its own output, because checking the class is not enough: a dict can match a
    dataclass, and an instance can have a field of the wrong type.
    """

    def fitted(value: Any) -> bytes:
        exact = False
        try:
            data = encode(value)
        except values.NeedsType:
            data, exact = encode(_members_as_values(value)), True
        try:
            decoded = _typed(decode(data), type_)
        except Exception as error:
            raise TypeError(
                f"this bucket holds {_type_name(type_)}, and this {type(value).__name__} "
                f"does not fit: {error}"
            ) from error
        if exact and decoded != value:
            raise TypeError(
                f"{_type_name(type_)}, the type of this bucket, does not declare this value's "
                "Enum members: store their .value, or name their class in the type"
            )
        return data

    return fitted


class _WithUnknownFields:
    """Converts between stored values and a type that may declare `UnknownFields`."""

    def __init__(self, type_: Any) -> None:
        self._type = type_

    @cached_property
    def _collector(self) -> Callable[[Any], Any] | None:
        return unknown_fields.collector(self._type)

    def _inspect(self) -> Callable[[Any], Any] | None:
        """Inspect the type on first use, because it may name a class that is defined later."""
        try:
            return self._collector
        except NameError:  # msgspec reports it, unless the codec does not need the annotations
            return None

    def _collect(self, stored: Any) -> Any:
        return collect(stored) if (collect := self._inspect()) else stored

    def load(self, stored: Any) -> Any:
        """Return a decoded value as the bucket's type."""
        return _typed(self._collect(stored), self._type)

    def encoder(
        self, encode: Callable[[Any], bytes], decode: Callable[[bytes], Any]
    ) -> Callable[[Any], bytes]:
        """Wrap `encode` to store the unknown fields beside the declared ones."""
        fitted = _fitting(encode, lambda data: self._collect(decode(data)), self._type)

        def flattened(value: Any) -> bytes:
            if self._inspect():
                value = _members_as_values(_flatten(value))
            return fitted(value)

        return flattened


def _flatten(value: Any) -> Any:
    """Convert objects to dicts, and replace each UnknownFields by the fields that it holds."""
    if isinstance(value, msgspec.Struct) or is_dataclass(type(value)):
        value = values.as_builtins(value, unknown_fields.UnknownFields)
    if type(value) is list:
        return list(map(_flatten, value))
    if isinstance(value, tuple):
        return tuple(map(_flatten, value))
    if not isinstance(value, dict):
        return value
    known = copy(value)  # it may be a Counter, an OrderedDict or a defaultdict
    unknown: dict[str, Any] = {}
    for name, item in value.items():
        if type(item) is unknown_fields.UnknownFields:
            unknown.update(known.pop(name))
        else:
            known[name] = _flatten(item)
    for name, item in unknown.items():
        known.setdefault(name, item)
    return known


def _members_as_values(value: Any) -> Any:
    if isinstance(value, Enum):
        return value.value
    kind = type(value)
    if isinstance(value, tuple):
        return tuple(map(_members_as_values, value))
    if kind in (list, set, frozenset):
        return kind(map(_members_as_values, value))
    if kind is dict:
        return {_members_as_values(k): _members_as_values(v) for k, v in value.items()}
    return value


def _type_name(type_: Any) -> str:
    return type_.__name__ if isinstance(type_, type) else str(type_)


class Coder:
    """Encodes values with a bucket's codec, and decodes payloads according to their tags."""

    __slots__ = ("_converter", "_custom", "_decode", "_encode", "_tag", "name", "type")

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
        models = models_of(type_)
        self._converter: Models | _WithUnknownFields | None = models
        if models is not None and tag in (AUTO, JSON):
            self._encode = partial(models.dump, self._encode, decode)
        elif type_ is not None and unknown_fields.may_be_declared(type_):
            self._converter = _WithUnknownFields(type_)
            self._encode = self._converter.encoder(self._encode, decode)
        elif type_ is not None:
            self._encode = _fitting(self._encode, decode, type_)
        self._tag = bytes([tag])

    @property
    def is_custom(self) -> bool:
        """Return whether the bucket uses a custom codec."""
        return self._custom is not None

    def encode(self, key: SortKey, value: Any) -> bytes:
        """The payload that stores `value`. Raises CodecError, which names the key."""
        try:
            return self._tag + self._encode(value)
        except Exception as error:  # custom codecs and classes may raise anything
            raise CodecError(
                f"the value for {key!r} cannot be encoded: {error}", key=key, codec=self.name
            ) from error

    def decode(self, key: SortKey, payload: bytes) -> Any:
        """Decode a payload. Raises CodecError if it is invalid or does not match the type."""
        try:
            decode = self._decode if payload[:1] == self._tag else self._other_decoder(payload)
            value = decode(payload[1:])
            if self._converter is not None and type(value) is not self.type:
                return self._converter.load(value)
            return value if self.type is None else _typed(value, self.type)
        except Exception as error:
            raise CodecError(
                f"the value stored under {key!r} cannot be decoded: {error}",
                key=key,
                codec=self.name,
            ) from error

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
