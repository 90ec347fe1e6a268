"""Fuzz targets: every parser of external input, with valid samples and its expected errors."""

from __future__ import annotations

import os
import random
import tempfile
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple
from zlib import crc32

import click
import msgspec

from dynamo.cli.group import cli
from dynamo.client.calls.changes import PLAIN
from dynamo.client.calls.guarantees import TOKEN_VERSION, Session
from dynamo.client.calls.scan_cursors import from_cursor, to_cursor
from dynamo.client.causality.context import Context, to_text
from dynamo.client.errors import CodecError, ConfigurationError
from dynamo.client.options import parse_url
from dynamo.core.base import frames
from dynamo.core.base import messages as m
from dynamo.core.coordinator.requests import Rejected
from dynamo.core.coordinator.updates import CrdtUpdate
from dynamo.core.values import crdt, dvv
from dynamo.core.values.context import peek
from dynamo.server.config import ConfigError, load
from tests.fuzz import rings, traffic
from tests.fuzz.mutation import pack

unpack = msgspec.msgpack.decode
HEAD = b"dy\x01\0"
SEQUENCES = 200  # message sequences per ring

ALL = frozenset(m.KINDS.values())


class Target(NamedTuple):
    """A fuzz target. `read` returns whether it accepted the input; any exception is a finding."""

    about: str
    samples: Callable[[], list[Any]]  # valid inputs: bytes, or values for MessagePack
    read: Callable[[bytes], bool]
    close: Callable[[bytes], bytes] = bytes  # adds any framing, such as a checksum
    share: int = 1  # relative cost: it gets this many times fewer inputs
    each: int = 1  # sequences of messages in one input


TARGETS: dict[str, Target] = {}


def target(about: str, samples: Callable[[], list[Any]], **more: Any) -> Callable[..., Any]:
    """Register a function as a target under its own name."""

    def register(read: Callable[[bytes], bool]) -> Callable[[bytes], bool]:
        TARGETS[read.__name__] = Target(about, samples, read, **more)
        return read

    return register


# --- Input from peers and clients -----------------------------------------------------------------


def _framed(body: bytes) -> bytes:
    return HEAD + crc32(body).to_bytes(4, "little") + body


def _batches() -> list[Any]:
    sent = [traffic.plain(message) for _, _, message in traffic.recorded()]
    return [[b"t" * 8, "n1", 7, 12_345, sent[at : at + 3]] for at in range(len(sent))]


@target("a message frame with a valid checksum", _batches, close=_framed)
def frame(data: bytes) -> bool:
    try:
        decoded = frames.decode_frame(data, b"", ALL)
    except m.Malformed:
        return False
    again = frames.encode_frame(frames.frame_tag(data), *decoded)
    assert (
        frames.encode_frame(frames.frame_tag(again), *frames.decode_frame(again, b"", ALL)) == again
    )
    return True


@target("a key's vector clock and values", lambda: [unpack(obj) for obj in traffic.objects()])
def clock(data: bytes) -> bool:
    try:
        decoded = dvv.decode(data)
    except m.Malformed:
        return False
    assert dvv.decode(dvv.encode(decoded)) == decoded
    assert dvv.merge(decoded, decoded) == decoded, "D2"
    dvv.live(decoded, 0)
    return True


def _states() -> list[Any]:
    payloads = [v[4] for obj in traffic.objects() for v in dvv.values_of(dvv.decode(obj))]
    return [unpack(payload[1:]) for payload in payloads if payload[:1] == crdt.CRDT_TAG]


@target("a CRDT state", _states, close=lambda body: crdt.CRDT_TAG + body)
def state(data: bytes) -> bool:
    try:
        decoded = crdt.decode(data)
    except m.Malformed:
        return False
    packed = crdt.encode(decoded)
    assert crdt.encode(crdt.decode(packed)) == packed, "T1"
    once = crdt.merge([decoded, decoded])
    assert crdt.encode(crdt.merge([once, decoded])) == crdt.encode(once), "T1"
    try:
        PLAIN.decode("k", data)
    except CodecError:
        return False
    return True


def _updates() -> list[Any]:
    return [
        unpack(message.value) for _, _, message in traffic.recorded() if _is_update(message)
    ] + [[crdt.MAP, [[[[crdt.SET, "s"]], crdt.REMOVE, b"x", [bytes(12), 1, 0]]]]]


def _is_update(message: m.Message) -> bool:
    return isinstance(message, m.Put) and bool(message.flags & m.UPDATE)


@target("CRDT operations, applied to a state", _updates)
def update(data: bytes) -> bool:
    held = _held()
    try:
        decoded = CrdtUpdate(data, {}, 1 << 16, lambda clock: dvv.live(clock, 0))
        decoded.prepare(held[decoded.kind % len(held)])
        decoded.build((bytes(16), dvv.CRDT, 0, 0, data), b"a" * 12, 99)
    except Rejected:
        return False
    return True


@cache
def _held() -> list[dvv.Clock]:
    return [[], *map(dvv.decode, traffic.objects()[-3:])]


@target("one item of the gossiped cluster state", rings.items)
def item(data: bytes) -> bool:
    try:
        return rings.take_item(unpack(data))
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return False  # the frame decoder would have rejected it


# --- Input from operators and applications ------------------------------------------------------


def _contexts() -> list[Any]:
    manual_ring = traffic.busy_ring()
    return [unpack(manual_ring.context(manual_ring.names[0], key)[11:]) for key in traffic.KEYS]


@target(
    "a context, as a replica decodes it", _contexts, close=lambda body: b"\1" + bytes(10) + body
)
def context(data: bytes) -> bool:
    try:
        peek(data)
    except m.Malformed:
        return False
    return True


def _sessions() -> list[Any]:
    contexts = [b"\1" + bytes(10) + pack(body) for body in _contexts()]
    return [[[b"\1bk%d" % i, held, {b"a" * 12: 3}] for i, held in enumerate(contexts)]]


@target("session tokens, context tokens and cursors", _sessions)
def token(data: bytes) -> bool:
    texts = [to_text(TOKEN_VERSION, data), data.decode("latin-1"), to_cursor(8, (3, data), b"")]
    let_in = 0
    for read, text in zip((Session.from_token, Context.from_token, _cursor), texts, strict=True):
        try:
            read(text)
            let_in += 1
        except ValueError, ConfigurationError:
            pass
    return let_in > 1  # any bytes make a valid cursor, so it does not count


def _cursor(text: str) -> Any:
    return from_cursor(text, b"")


def _values() -> list[Any]:
    odd = [{"a": [1, 2.5, None, {"b": b"x"}]}, (1, 2), {1, "a"}, 1 << 70, {(1, 2): {3}}, [[[]]]]
    return [PLAIN.encode("k", value) for value in odd]


@target("a value, as the client decodes it", _values)
def value(data: bytes) -> bool:
    try:
        decoded = PLAIN.decode("k", data)
    except CodecError:
        return False
    repr(decoded)
    return True


URLS = (
    b"dynamo://10.0.0.1:7001,[::1]/carts?r=2&timeout=1.5s&key=k.key",
    b"dynamo://h/%2F",
)


@target("a connection URL", lambda: [*URLS], share=4)
def url(data: bytes) -> bool:
    try:
        parse_url(data.decode("utf-8", "replace"))
    except ConfigurationError:
        return False
    return True


FOUNDER = b"""
[node]
name = "n1"
client = "127.0.0.1:7001"
peer = "127.0.0.1:7101"
durability = "interval"
[cluster]
name = "shop"
n = 3
[tuning]
timeout_ms_max = 5000
[[members]]
name = "n1"
client = "127.0.0.1:7001"
peer = "127.0.0.1:7101"
"""

JOINER = b"""
node.name = "n4"
node.client = "127.0.0.1:7004"
node.peer = "127.0.0.1:7104"
cluster = { name = "shop", seeds = ["127.0.0.1:7101"], partitions = 64 }
"""


@target("a node's configuration file", lambda: [FOUNDER, JOINER], share=50)
def config(data: bytes) -> bool:
    path = Path(tempfile.gettempdir(), f"fuzz-{os.getpid()}.toml")
    path.write_bytes(data)
    try:
        load(path, {}, make=False)
    except ConfigError:
        return False
    finally:
        path.unlink()
    return True


LINES = [
    words.replace(" ", "\0").encode()
    for words in (
        "get cart:7 --json --timeout 2s",
        "put k [1] --as json --ttl 5m",
        "status --url dynamo://h",
        "cluster join n4 --weight 2",
        "scan a --limit 5 --json",
        "config init ring --nodes 3",
        "sim run --seeds 1..5 --profile short",
        "bucket set b --ttl 1h",
        "node start -c n1.toml",
    )
]


@target("a command line, parsed but not run", lambda: LINES, share=50)
def line(data: bytes) -> bool:
    words = data.decode("utf-8", "replace").split("\0")
    group: Any = cli
    try:
        while isinstance(group, click.Group) and words:
            name, subcommand, rest = group.resolve_command(click.Context(group), words)
            if subcommand is None:
                return False
            group, words = subcommand, rest
        group.make_context("dynamo", words)
    except click.ClickException, click.exceptions.Exit, ConfigurationError:
        return False
    return True


# --- Whole nodes ----------------------------------------------------------------------------------


def _seeds() -> list[Any]:
    return [random.Random(0).randbytes(8)]


@target("client requests to a ring that is in use", _seeds, share=25, each=SEQUENCES)
def clients(data: bytes) -> bool:
    return rings.play(data, SEQUENCES, hostile_peers=False)


@target("messages from a node to its peers", _seeds, share=25, each=SEQUENCES)
def peers(data: bytes) -> bool:
    return rings.play(data, SEQUENCES, hostile_peers=True)


@target("responses from nodes to a client", _seeds, share=25, each=SEQUENCES)
def answers(data: bytes) -> bool:
    return rings.answer(data, SEQUENCES)
