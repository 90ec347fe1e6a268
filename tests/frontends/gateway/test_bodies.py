"""Bodies are validated as the decoder would, and with memory proportional to their size."""

import base64
import resource
import sys
import tracemalloc
from collections import Counter, OrderedDict, defaultdict
from contextlib import suppress
from pathlib import Path

import msgspec
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from dynamo.client.api.raw import Raw
from dynamo.client.encoding import json_text
from dynamo.client.encoding import values as auto
from dynamo.frontends.gateway import messagepack
from dynamo.frontends.gateway.values import JSON, STORED
from tests.support.servers.gateway import Api
from tests.support.servers.serving import serving

pytestmark = pytest.mark.thorough

MIB = 1 << 20
# What precedes the nested value in each container extension.
PREFIXES = {6: b"\x91", 8: b"\x91", 9: b"\x91\x92\x01", 13: b"\x91\x92\x01"}
PREFIXES |= {14: b"\x91\x92\x01", 15: b"\x92\xa0\x91\x92\x01"}


def extension(code, data):
    return msgspec.msgpack.encode(msgspec.msgpack.Ext(code, data))


def nested(code, levels, data=b"\x01"):
    for _ in range(levels):
        data = extension(code, PREFIXES[code] + data)
    return data


def wide(item, size):
    return b"\xdd" + (size // len(item)).to_bytes(4) + item * (size // len(item))


def wide_json(item, size):
    return b"[" + (item + b",") * (size // (len(item) + 1)) + b"1]"


def succeeds(function, data):
    with suppress(msgspec.DecodeError, ValueError, TypeError, LookupError, ArithmeticError):
        function(data)
        return True
    return False


TOKENS = [
    *(b"[", b"]", b"{", b"}", b",", b":", b'"', b"\\", b"\\ud800", b"\\udc00", b" ", b"null"),
    *(b"-", b"1", b"0", b".", b"e", b"E+", b"99", b"9" * 150, b"\xff", b"\xc3\xa9", b"\n"),
]
hashable = st.recursive(
    st.none() | st.integers() | st.text(max_size=3) | st.binary(max_size=2) | st.dates(),
    lambda inner: st.tuples(inner, inner) | st.frozensets(inner, max_size=2),
    max_leaves=3,
)


def containers(inner):
    mappings = st.dictionaries(hashable, inner, max_size=2)
    kinds = (dict, OrderedDict, Counter, lambda items: defaultdict(list, items))
    return st.one_of(st.lists(inner, max_size=3), st.tuples(inner), *map(mappings.map, kinds))


any_value = st.recursive(hashable | st.floats() | st.sets(hashable, max_size=2), containers)
json_value = st.recursive(
    st.none() | st.integers() | st.text(max_size=9) | st.floats(-1e9, 1e9),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(max_size=3), inner),
)


@given(st.lists(st.sampled_from(TOKENS), max_size=8).map(b"".join))
@example(b"[1e999]")
@example(b'["1e999", "\\\\", "\\"1e999", 1e-999, 1e308]')
@example(b"-" + b"9" * 5_000)
@example(b"9" * 400 + b".0")
@example(b'{"\xff": 1}')
@example(b'"\\ud800"')
def test_json_is_accepted_exactly_if_it_decodes(text):
    assert succeeds(json_text.check, text) == succeeds(msgspec.json.decode, text)


def test_brackets_in_strings_do_not_count_as_nesting():
    text = msgspec.json.encode(['[\\"{' * json_text.CHUNK_BYTES, "\\", "]" * 9])
    assert succeeds(json_text.check, b"[" * 63 + text + b"]" * 63)
    assert not succeeds(json_text.check, b"[" * 64 + text + b"]" * 64)


@given(any_value, st.integers(0), st.binary(max_size=2))
def test_messagepack_is_accepted_if_python_wrote_it_and_only_if_it_decodes(value, at, noise):
    data = auto.encode(value)
    assert succeeds(messagepack.check, data)
    at %= len(data)
    changed = data[:at] + noise + data[at + 1 :]
    assert succeeds(messagepack.check, changed) <= succeeds(auto.decode, changed)


@pytest.mark.parametrize("member", [[], {}, set(), bytearray(), ([],), OrderedDict()])
def test_an_unhashable_member_or_key_is_rejected(member):
    data = auto.encode(member)
    assert not succeeds(messagepack.check, extension(7, b"\x91" + data))
    assert not succeeds(messagepack.check, extension(9, b"\x91\x92" + data + b"\x01"))


@given(json_value | any_value)
def test_conversion_in_pieces_gives_the_same_json(value):
    data = auto.encode(value)
    whole = succeeds(messagepack.to_json, data) and messagepack.to_json(data)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(messagepack, "PIECE_BYTES", 20)
        assert (succeeds(messagepack.to_json, data) and messagepack.to_json(data)) == whole


@pytest.mark.parametrize("code", PREFIXES)
def test_deep_values_are_rejected_but_decode_without_a_copy_per_level(code):
    assert succeeds(messagepack.check, nested(code, 64))
    assert not succeeds(messagepack.check, nested(code, 65))
    data = nested(code, 200, auto.encode(bytes(MIB)))
    tracemalloc.start()
    try:
        value = auto.decode(data)
        assert tracemalloc.get_traced_memory()[1] < 2 * MIB
    finally:
        tracemalloc.stop()
    for _ in range(200):
        (value,) = value.values() if isinstance(value, dict) else value
    assert value == bytes(MIB)


@pytest.fixture
def capped(ring, kv):
    """A gateway process that cannot allocate more than 128 MiB beyond its idle size."""
    with serving("gateway", "--url", ring.url, "--port", "0", "--timeout", "10") as (process, url):
        api = Api(url, kv.name)
        assert api.put("/keys/first", 1).status == 204
        status = Path(f"/proc/{process.pid}/status").read_text()
        cap = int(status.partition("VmData:")[2].split()[0]) * 1024 + 128 * MIB
        resource.prlimit(process.pid, resource.RLIMIT_DATA, (cap, cap))
        yield api


@pytest.mark.heavy
@pytest.mark.net
@pytest.mark.skipif(sys.platform != "linux", reason="needs prlimit")
class TestUnderAMemoryCap:
    FITS, EXCEEDS = 4 * MIB - 100, 8 * MIB - 100

    @pytest.mark.parametrize("item", [b"[" * 60 + b"]" * 60, b"{}", b'"ab"'])
    def test_json(self, capped, item):
        def post(path, body):
            return capped.post(path, body, content_type=JSON)

        fits, exceeds = wide_json(item, self.FITS), wide_json(item, self.EXCEEDS)
        assert capped.put("/keys/k", exceeds, content_type=JSON).status == 413
        assert capped.put("/keys/k", b"\x03" + exceeds, content_type=STORED).status == 413
        for value, status in (exceeds, 413), (fits, 204):
            reply = post("/batch", b'{"operations":[{"op":"put","key":"k","value":%b}]}' % value)
            assert reply.json()["results"][0]["status"] == status
        assert capped.get("/keys/k").body == fits
        assert post("/batch", b'{"operations":%b}' % exceeds).status == 400
        gets = b'{"op":"get","key":1},' * (self.EXCEEDS // 21)
        assert post("/batch", b'{"operations":[%b{"op":"get","key":1}]}' % gets).status == 400
        assert post("/sets/s", b'{"add":%b}' % exceeds).status == 400
        assert post("/counters/c", b'{"increment":%b}' % exceeds).status == 400

    def test_wide_stored_values(self, capped):
        lists, sets = wide(b"\x90", self.FITS), wide(extension(7, b"\x90"), self.FITS)
        assert capped.put("/keys/lists", b"\x01" + lists, content_type=STORED).status == 204
        assert capped.get("/keys/lists").body == b"[" + b"[]," * (self.FITS - 1) + b"[]]"
        stored = base64.b64encode(b"\x01" + sets).decode()
        assert capped.batch({"op": "put", "key": "sets", "stored": stored})[0]["status"] == 204
        (sibling,) = capped.get("/keys/sets?format=entry").json()["siblings"]
        assert (sibling["stored"], "preview" in sibling) == (stored, False)

    def test_a_deep_value_is_rejected_but_served_if_already_stored(self, capped, kv):
        payload = b"\x01" + nested(6, 200, auto.encode(bytes(3 * MIB)))
        assert capped.put("/keys/k", payload, content_type=STORED).status == 400
        raw = Raw(kv)
        raw.run(raw.put(kv._calls.full_key("k"), payload, b""))
        assert capped.get("/keys/k").body == payload
        assert "preview" in capped.get("/keys/k?format=entry").json()["siblings"][0]


def test_nesting_and_numbers_are_checked_across_pieces():
    padding = b"1," * json_text.CHUNK_BYTES
    assert succeeds(json_text.check, (b"[" * 32 + padding) * 2 + b"1" + b"]" * 64)
    assert not succeeds(json_text.check, (b"[" * 33 + padding) * 2 + b"1" + b"]" * 66)
    assert not succeeds(json_text.check, b"[" + padding + b"1e999]")


@pytest.mark.parametrize("request_", ["put", "get", "entry", "scan", "batch get", "batch put"])
def test_other_requests_are_served_while_a_large_value_is_converted(
    direct_url, kv, monkeypatch, request_
):
    api, large = Api(direct_url, kv.name), list(range(20_000))
    kv["large"], kv["small"] = large, 1
    send = {
        "put": lambda: api.put("/keys/new", large),
        "get": lambda: api.get("/keys/large"),
        "entry": lambda: api.get("/keys/large?format=entry"),
        "scan": lambda: api.get("/keys?prefix=large"),
        "batch get": lambda: api.batch({"op": "get", "key": "large"}),
        "batch put": lambda: api.batch({"op": "put", "key": "new", "value": large}),
    }[request_]
    statuses = []

    def interrupted(convert):
        def read_meanwhile(data):
            if len(data) > 20_000:
                statuses.append(api.get("/keys/small").status)
            return convert(data)

        return read_meanwhile

    monkeypatch.setattr(json_text, "check", interrupted(json_text.check))
    monkeypatch.setattr(messagepack, "to_json", interrupted(messagepack.to_json))
    send()
    assert statuses == [200]
