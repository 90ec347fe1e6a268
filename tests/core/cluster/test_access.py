"""Access keys: authorization, creation, rotation and revocation. No sockets are used."""

from __future__ import annotations

from typing import Any

import pytest

from dynamo.core.base import groups, sort_keys
from dynamo.core.base import messages as m
from dynamo.core.base.config import Config
from dynamo.core.base.messages import Message
from dynamo.core.cluster.access import ANY_NODE, Access, Rights, change_key, list_keys
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.items import NODE, REMOVED, AccessKeyRecord, DesiredStatus
from dynamo.core.cluster.membership_ops import Refusal
from dynamo.core.cluster.ring import Member, full_key
from dynamo.storage.memory import MemoryStore
from tests.support.fakes.cluster_state import cluster_state

FOUNDERS = [Member("n1", "10.0.0.1", 7001, 7101), Member("n2", "10.0.0.2", 7001, 7101)]
A_NODE = ((NODE, "", ""),)
FIRST = {
    "n1": AccessKeyRecord(1, ("1" * 40,), A_NODE),
    "n2": AccessKeyRecord(1, ("2" * 40,), A_NODE),
    "admin": AccessKeyRecord(1, ("a" * 40,), (("admin", "", ""),)),
}


def cluster(store: Any = None) -> ClusterState:
    state = cluster_state(Config(partitions=8), FOUNDERS[0], FOUNDERS, store, FIRST)
    state.confirm()
    return state


def put(bucket: str, key: str, flags: int = 0) -> Message:
    full = full_key(bucket.encode(), key.encode())
    return m.Put(1, 9, full, 0, 0, 0, b"", b"", 0, 0, 0, flags, 0, b"")


def get(bucket: str, key: str) -> Message:
    return m.Get(1, 9, full_key(bucket.encode(), key.encode()), 0, 0, 0, 0, 0)


def scan(match: bytes) -> Message:
    return m.Scan(1, 9, 0, 0, 0, match, b"", 5)


def status(what: str) -> Message:
    return m.Status(1, 9, what)


CHANGE = m.Change(1, 9, "commit", b"{}")
FAULTS = m.Faults(1, 9, [])
SHOP = full_key(b"shop", b"")
ALL_THERE_IS: dict[str, Message] = {
    "get": get("shop", "cart:7"),
    "wait": m.Wait(1, 9, SHOP + b"cart:7", 0, 0, 0, 5),
    "get other key": get("shop", "user:7"),
    "get other bucket": get("shops", "cart:7"),
    "put": put("shop", "cart:7", m.SLOPPY),
    "delete": put("shop", "cart:7", m.DELETE),
    "scan bucket": scan(SHOP),
    "scan carts": scan(SHOP + b"cart:"),
    "scan all": scan(b""),
    "range": m.Range(1, 9, groups.prefix(b"shop", b"cart:7"), 0, m.Span(b"", b"\xff", False, 5)),
    "ring": m.Ring(1, 9, 0),
    "status": status("status"),
    "status of a key": status("key " + (SHOP + b"cart:7").hex()),
    "status of no key": status("key xyz"),
    "list of keys": status("keys"),
    "compare now": status("exchange"),
    "change": CHANGE,
    "faults": FAULTS,
    "backup": m.Backup(1, 9, "saved"),
}


@pytest.mark.parametrize(
    ("grant", "may"),
    [
        (
            ("read", "", ""),
            "get, wait, range, get other key, get other bucket, scan bucket, "
            "scan carts, scan all, status of a key, status of no key",
        ),
        (
            ("read", "shop", ""),
            "get, wait, range, get other key, scan bucket, scan carts, status of a key",
        ),
        (("read", "shop", "cart:"), "get, wait, range, scan carts, status of a key"),
        (("write", "shop", "cart:"), "get, wait, range, put, scan carts, status of a key"),
        (("delete", "shop", "cart:"), "get, wait, range, delete, scan carts, status of a key"),
        (("write", "shop", "cart:77"), ""),
        (("metrics", "", ""), "status"),
        (("admin", "", ""), "status, list of keys, compare now, change, faults, backup"),
    ],
)
def test_grant_allows_only_its_own_requests(grant: tuple[str, str, str], may: str) -> None:
    rights = Rights("someone", AccessKeyRecord(1, ("x" * 40,), (grant,)))
    allowed = [name for name, message in ALL_THERE_IS.items() if not rights.missing_role(message)]
    assert sorted(allowed) == sorted(["ring", *filter(None, may.split(", "))])


@pytest.mark.parametrize(
    ("bucket", "group", "key", "allowed"),
    [
        (b"shop", b"cart:7", 1, True),
        (b"shop", b"user:7", "cart:7", False),
        (b"shop", b"car", "t:7", False),
        (b"shops", b"cart:7", 1, False),
    ],
)
def test_a_granted_prefix_selects_groups_by_name(bucket, group, key, allowed) -> None:
    rights = Rights(
        "app", AccessKeyRecord(1, ("x" * 40,), (("write", "shop", "cart:"), ("metrics", "", "")))
    )
    head = groups.prefix(bucket, group)
    full = head + sort_keys.encode(key)
    for request in (
        m.Put(1, 9, full, 0, 0, 0, b"", b"", 0, 0, 0, 0, 0, b""),
        m.Get(1, 9, full, 0, 0, 0, 0, 0),
        m.Range(1, 9, head, 0, m.Span(b"", sort_keys.END, False, 5)),
        scan(head),
        status("key " + full.hex()),
    ):
        assert (not rights.missing_role(request)) == allowed
    assert all(rights.missing_role(scan(head[:length])) for length in range(12))
    assert (rights.missing_role(status("groups")), rights.missing_role(status("groups named"))) == (
        "",
        "read",
    )


def test_a_truncated_group_prefix_does_not_reach_a_bucket_with_a_longer_name() -> None:
    rights = Rights("app", AccessKeyRecord(1, ("x" * 40,), (("read", "shop", ""),)))
    head = groups.prefix(b"shops", b"ada")
    for length in range(len(head) + 1):
        assert rights.missing_role(scan(head[:length])) == "read"
        assert rights.missing_role(status("top " + head[:length].hex())) == "read"


def test_every_client_request_type_is_subject_to_authorization() -> None:
    """A2: a new request type requires the admin role by default."""
    assert {type(message) for message in ALL_THERE_IS.values()} == m.FROM_CLIENT
    nobody = Rights("nobody", AccessKeyRecord(1, ("x" * 40,), ()))
    assert [name for name, x in ALL_THERE_IS.items() if not nobody.missing_role(x)] == ["ring"]


# --- Node identity --------------------------------------------------------------------------------


def test_node_key_authenticates_only_its_own_name() -> None:
    """Invariant A1."""
    access = Access(cluster())
    assert access.speaks_for("2" * 40, "n2")
    assert not access.speaks_for("2" * 40, "n3")
    assert not access.speaks_for("1" * 40, "n2")
    assert not access.speaks_for("?" * 40, "n2")
    assert not access.speaks_for("a" * 40, "admin"), "a client key never authenticates a node"
    assert not access.is_node("a" * 40)


def test_unconfirmed_joiner_trusts_unknown_keys_until_it_learns_the_ring() -> None:
    joiner = cluster_state(Config(partitions=8), Member("n3", "10.0.0.3", 1, 2), [])
    access = Access(joiner)
    assert access.is_node("?" * 40)
    assert access.speaks_for("?" * 40, "n1")
    joiner.merge("k/n1", FIRST["n1"])
    assert not access.speaks_for("1" * 40, "n2"), "a known key is still bound to its node"
    joiner.confirm()
    assert not access.is_node("?" * 40)
    assert not access.speaks_for("?" * 40, "n1")


def test_removed_node_can_authenticate_until_its_key_is_revoked() -> None:
    """It may hold the only replica of some data. FROM_STRANGER limits what it may send."""
    ring = cluster()
    access = Access(ring)
    ring.merge("w/n2", DesiredStatus(2, REMOVED, 1, 0))
    assert access.speaks_for("2" * 40, "n2")
    change_key(ring, {"name": "n2", "do": "revoke"})
    assert not access.is_node("2" * 40)
    assert not access.speaks_for("2" * 40, "n2")


# --- Changes --------------------------------------------------------------------------------------


def new(name: str, public: str, *allow: tuple[str, str, str]) -> dict[str, Any]:
    return {"name": name, "do": "new", "public": public * 40, "allow": [list(x) for x in allow]}


def test_key_creation_rotation_and_revocation() -> None:
    ring = cluster()
    access = Access(ring)
    change_key(ring, new("shop", "s", ("write", "carts", "")))
    assert access.holder("s" * 40).name == "shop"
    change_key(ring, {"name": "shop", "do": "rotate", "public": "t" * 40})
    assert access.holder("s" * 40) is access.holder("t" * 40), "both keys work during rotation"
    change_key(ring, {"name": "shop", "do": "revoke old"})
    assert access.holder("s" * 40) is None
    assert access.holder("t" * 40).name == "shop"
    change_key(ring, {"name": "shop", "do": "revoke"})
    assert access.holder("t" * 40) is None
    assert list_keys(ring)[-1] == {"name": "shop", "publics": [], "allow": []}
    change_key(ring, new("shop", "u", ("read", "", "")))
    assert access.holder("u" * 40).name == "shop"


def test_revocation_wins_over_concurrent_rotation() -> None:
    here, there = cluster(), cluster()
    change_key(here, {"name": "n2", "do": "revoke"})
    change_key(there, {"name": "n2", "do": "rotate", "public": "z" * 40})
    there.merge("k/n2", here.keys["n2"])
    here.merge("k/n2", there.keys["n2"])
    assert here.keys["n2"] == there.keys["n2"]
    assert not here.keys["n2"].publics


@pytest.mark.invariant("A1", "A3")
@pytest.mark.parametrize(
    ("body", "sentence"),
    [
        (new("shop", "1", ("read", "", "")), "n1 already has this access key"),
        (new("n1", "s", ("node", "", "")), "n1 already has an access key"),
        (new("n2 ", "s", ("read", "", "")), "must consist of letters"),
        (new("shop", "s"), "1 to 64 grants"),
        (new("shop", "s", ("write", "", ""), ("node", "", "")), "cannot have other roles"),
        (new("shop", "s", ("root", "", "")), "unknown role 'root'"),
        (new("shop", "s", ("admin", "carts", "")), "admin role cannot be restricted to 'carts'"),
        (new("shop", "s", ("read", "", "x")), "read role cannot be restricted to 'x'"),
        (new("shop", "s", ("read", "a\n", "")), "must be printable"),
        ({"name": "shop", "do": "new", "public": 5}, "a public key must have 40 characters"),
        ({"name": "shop", "do": "rotate", "public": "s" * 40}, "shop has no access key"),
        ({"name": "n1", "do": "steal"}, "unknown access key operation"),
        ({"name": "admin", "do": "revoke"}, "the last admin key"),
        ({"name": "admin", "do": "allow", "allow": [["write", "", ""]]}, "the last admin key"),
        ({"name": "admin", "do": "allow", "allow": [["node", "", ""]]}, "cannot be given"),
        ({"name": "n1", "do": "allow", "allow": [["read", "", ""]]}, "cannot be given"),
        ({"name": "shop", "do": "allow", "allow": [["read", "", ""]]}, "shop has no access key"),
        ({}, "the name of an access key"),
    ],
)
def test_invalid_key_change_is_rejected_without_effect(body: dict[str, Any], sentence: str) -> None:
    ring = cluster()
    before = ring.hash
    with pytest.raises(Refusal, match=sentence):
        change_key(ring, body)
    assert ring.hash == before


def test_stored_keys_take_precedence_over_configured_keys() -> None:
    store = MemoryStore()
    change_key(cluster(store), {"name": "n2", "do": "rotate", "public": "z" * 40})
    again = cluster(store)
    again.check()
    assert again.keys["n2"].publics == ("z" * 40, "2" * 40)


def test_ring_without_authentication_refuses_to_create_keys() -> None:
    """Otherwise one key would be known, and the keys in the configuration files rejected."""
    ring = cluster_state(Config(partitions=8), FOUNDERS[0], FOUNDERS)
    with pytest.raises(Refusal, match="does not use authentication"):
        change_key(ring, new("shop", "s", ("read", "", "")))


@pytest.mark.invariant("A3")
@pytest.mark.parametrize("last", ["n2", "nodes"])
def test_the_last_key_of_any_member_cannot_be_revoked(last: str) -> None:
    state = cluster()
    state.change("k/nodes", AccessKeyRecord(1, ("s" * 40,), (ANY_NODE,)))
    state.change("k/spare", AccessKeyRecord(1, ("4" * 40,), A_NODE))
    for name in sorted({"n1", "n2", "nodes"} - {last}):
        change_key(state, {"name": name, "do": "revoke"})
    with pytest.raises(Refusal, match="every member"):
        change_key(state, {"name": last, "do": "revoke"})
    assert state.keys[last].publics
