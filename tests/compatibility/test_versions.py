"""The wire and storage formats of version 1 stay readable, and their numbers are never reused.

    python -m tests.compatibility.test_versions
        regenerates `version1.json`; do this only while version 1 is not in use anywhere

The tables here record version 1. A failure means that nodes of two versions would be incompatible.
Add a new field at the end of its message or item, and give a new message kind a new number. Any
other change needs a higher `messages.VERSION` or `disk_format.FORMAT`.
`test_upgrade` checks compatibility with real nodes.
"""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import get_origin

import msgspec

from dynamo.core.base import frames, spaces
from dynamo.core.base import messages as m
from dynamo.core.cluster import items
from dynamo.core.values.crdt import ADD, COUNTER, INCREMENT, SET
from dynamo.storage.memory import MemoryStore
from tests.support.builds.release1 import FRAMES
from tests.support.rings.manual.base import ManualRing

STORES = Path(__file__).with_name("version1.json")

# Fields by type: n an int, b bytes, s text, l a list.
MESSAGES = {
    1: ("PUT", "nnnbnnnbbnnnnnb"), 2: ("GET", "nnnbnnnnn"), 3: ("RING", "nnnn"),
    4: ("STATUS", "nnns"), 5: ("FAULTS", "nnnl"), 6: ("SCAN", "nnnnnnbbn"), 7: ("CHANGE", "nnnsb"),
    8: ("BACKUP", "nnns"), 16: ("PUT_OK", "nnblll"), 17: ("GET_OK", "nnbll"),
    18: ("CONFLICT", "nnbl"), 19: ("FAILED", "nnnsnnllnn"), 20: ("RING_IS", "nnsnnnnnlbl"),
    21: ("STATUS_IS", "nnb"), 22: ("SCAN_IS", "nnlbn"), 23: ("CHANGED", "nnnb"),
    32: ("REPLICATE", "nnnbnnsnnblb"), 33: ("REPLICATE_OK", "nnnnb"), 34: ("FETCH", "nnnbnnb"),
    35: ("FETCHED", "nnnnb"), 36: ("ASK_ID", "nnnbnnb"), 37: ("ID_IS", "nnnb"),
    38: ("REFUSED", "nnnnnnll"), 39: ("FORWARD", "nnlnn"), 40: ("FORWARDED", "nnl"),
    41: ("PING", "nn"), 42: ("PONG", "nn"), 43: ("ROOTS", "nnnl"), 44: ("ROOTS_ARE", "nnlllll"),
    45: ("KEYS", "nnnnbbll"), 46: ("KEYS_ARE", "nnllbn"), 47: ("GOSSIP", "nlnn"),
    48: ("BUCKETS", "nlnl"), 49: ("ITEMS", "nlnnnll"), 50: ("REGISTER", "nnnnnnll"),
    51: ("REGISTERED", "nnnnnnlln"), 52: ("PROMISE", "nnnnnn"), 53: ("PROMISED", "nnnnnnn"),
    54: ("VOTE", "nnnnnn"), 55: ("VOTED", "nnnnn"), 56: ("OFFER", "nnnnnnllnnl"),
    57: ("OFFERED", "nnnl"), 58: ("PING_FOR", "nns"), 59: ("PONG_FOR", "nns"),
    60: ("SWEEP", "nnnnl"), 61: ("SWEPT", "nnl"), 62: ("BURY", "nnnnnnnnl"), 63: ("BURIED", "nnnl"),
    64: ("GOAL", "nnnnl"), 70: ("STATE", "nnnb"), 71: ("STATE_IS", "nnnl"),
    72: ("PARENTS", "nnnnb"), 73: ("LEAVES", "nnnnl"),
}  # fmt: skip
# Fields that later versions appended to messages, with the defaults for senders that omit them.
ADDED = {
    "PUT": [0, 0, 0, 0, 0, 0, [], 0],
    "GET": [0], "RING": ["", ""], "STATUS": ["", []], "STATUS_IS": [""],
    "PUT_OK": [b"", 0, 0, 0, 0, None, None, 0, False],
    "GET_OK": [0, b"", 0, 0, 0, None, 0, None, None, False],
    "CONFLICT": [0, 0, 0], "FORWARD": [None],
    "ASK_ID": [0], "ID_IS": [0, 1], "REPLICATE_OK": [0],
    "KEYS": [0], "PARENTS": [False], "LEAVES": [0, None, 0],
    "ROOTS_ARE": [None, None], "KEYS_ARE": [None, 0],
    "GOSSIP": [0, ""], "BUCKETS": [0, ""], "ITEMS": [0, 0, 0],
    "PING": [{}, [], False, []], "PONG": [0, {}, [0, 0, 0], False, 0, False, {}],
}  # fmt: skip
# Items are encoded as arrays, so only the order of these fields is part of the format.
ITEMS = {
    "n": "incarnation host client_port peer_port zone",
    "w": "ver status weight flags",
    "s": "ver kind args",
    "l": "number ident",
    "t": "state started_wall_ms entries before",
    "r": "ver phase tie current next",
    "k": "ver publics allow",
    "p": "ver conflicts type r w ttl_ms",
    "g": "ver tie owners",
    "c": "number",
}
PING = "647901004abe31fd95c408636c757374657231a26e3103cd04d291922907"


# Nested messages are also arrays.
LETTERS = {"int": "n", "bytes": "b", "str": "s", "list": "l", "Raw": "l"}


def name_of(kind: type[m.Message]) -> str:
    return re.sub("(?<!^)(?=[A-Z])", "_", kind.__name__).upper()


def fields(kind: type[m.Message]) -> str:
    """Return the wire types of a message's fields, starting with its kind number."""
    types = [get_origin(x.type) or x.type for x in msgspec.structs.fields(kind)]
    return "n" + "".join(LETTERS.get(x.__name__, "?") for x in types)


def test_messages_keep_their_numbers_and_gain_fields_only_at_the_end():
    for kind, (name, was) in MESSAGES.items():
        assert name_of(m.KINDS[kind]) == name
        assert fields(m.KINDS[kind]).startswith(was), name


def test_items_of_the_ring_gain_fields_only_at_the_end():
    for kind, was in ITEMS.items():
        assert " ".join(items.KINDS[kind].item_type._fields).startswith(was), kind


def test_frame_encoding_is_unchanged():
    frame = frames.encode_frame(b"cluster1", "n1", 3, 1234, [[41, 7]])  # the first release's
    assert frame.hex() == PING


def test_frames_of_the_first_release_decode_without_loss():
    """The defaults of fields added since then preserve the meaning of these frames."""
    manual_ring, kinds = ManualRing(4), frozenset(m.KINDS.values())
    recorded = {name: bytes.fromhex(text) for name, text in json.loads(FRAMES.read_text()).items()}
    assert len(recorded) > 35
    for name, frame in recorded.items():
        sender, boot, sent_ms, (message,) = frames.decode_frame(frame, b"cluster1", kinds)
        assert name_of(type(message)) == name
        now = msgspec.msgpack.decode(frames.pack(message))
        then = now[: len(MESSAGES[now[0]][1])]
        assert now == [*then, *ADDED.get(name, ())]
        assert frames.encode_frame(b"cluster1", sender, boot, sent_ms, [then]) == frame
        if type(message) in m.FROM_PEER:
            manual_ring.nodes["n1"].step(
                manual_ring.now, [(sender, message, manual_ring.now)], manual_ring.now
            )
    assert manual_ring.nodes["n1"].stats["malformed"] == 0


def test_unknown_gossip_fields_are_dropped_and_unknown_items_ignored():
    manual_ring = ManualRing(4)
    cluster = manual_ring.nodes["n1"].cluster
    record = cluster.records["n4"]._replace(incarnation=7, host="elsewhere")
    assert cluster.merge_all([("n/n4", (*record, "more")), ("z/n4", (1, "new"))]) == (1, 1)
    assert cluster.records["n4"] == record
    assert not cluster.merge("n/n4", (*record, "more")), "told again, it is no news"
    manual_ring.run(100)
    assert {node.cluster.records["n4"].host for node in manual_ring.nodes.values()} == {
        "127.0.0.1"
    }, "n4 has refuted it: everybody understands everybody"


# --- on disk --------------------------------------------------------------------------------------


def first_stores() -> dict[str, MemoryStore]:
    """Return stores with siblings, counters, sets, expiring values, tombstones and hints."""
    manual_ring = ManualRing(4)
    a, b, hint_target = manual_ring.owners()
    for key in ("k", "plain", "ends", "gone"):
        manual_ring.put(a, f"first of {key}", key=key, ttl_ms=10_000_000 if key == "ends" else 0)
    manual_ring.delete(a, "delete", key="gone")
    manual_ring.update(a, COUNTER, [[], INCREMENT, 41], put_id="p1", key="hits")
    manual_ring.update(b, SET, [[], ADD, b"tea"], put_id="p2", key="tags")
    manual_ring.kill(hint_target)
    manual_ring.run(400)
    manual_ring.put(a, "one", mode=m.BLIND)
    manual_ring.put(b, "two", mode=m.BLIND)
    manual_ring.update(b, COUNTER, [[], INCREMENT, 1], put_id="p3", key="hits")
    assert sum(manual_ring.hints(name) for name in manual_ring.nodes) > 0
    return manual_ring.stores


def packed(store: MemoryStore) -> dict[str, dict[str, str]]:
    return {
        str(space): {key.hex(): value.hex() for key, value in store.scan(space)}
        for space in spaces.ALL
    }


def unpacked(rows: dict[str, dict[str, str]]) -> MemoryStore:
    store = MemoryStore()
    for space, space_rows in rows.items():
        for key, value in space_rows.items():
            store.put(int(space), bytes.fromhex(key), bytes.fromhex(value))
    store.commit()
    return store


def test_stores_of_version_1_are_readable_and_their_hints_delivered():
    manual_ring = ManualRing(4)
    rows = json.loads(STORES.read_text())
    for name in manual_ring.names:
        manual_ring.kill(name)
        manual_ring.stores[name] = unpacked(rows[name])
    for name in manual_ring.names:
        manual_ring.start(name)
    manual_ring.settle(3_000)
    for via in manual_ring.names:
        assert manual_ring.read(via) == ["first of k", "one", "two"]
        assert manual_ring.read(via, key="plain") == ["first of plain"]
        assert manual_ring.read(via, key="ends") == ["first of ends"]
        assert manual_ring.read(via, key="gone") == []
        assert (manual_ring.merged(via, key="hits"), manual_ring.merged(via, key="tags")) == (
            42,
            {"tea"},
        )
    assert [manual_ring.hints(name) for name in manual_ring.names] == [0, 0, 0, 0], (
        "they were delivered"
    )


if __name__ == "__main__":
    found = {name: packed(store) for name, store in first_stores().items()}
    STORES.write_text(json.dumps(found, indent=0) + "\n")
    print(f"{STORES.name}: {STORES.stat().st_size:,} bytes")
