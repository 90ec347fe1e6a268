"""Writes whose cached context was sealed with a key that the ring no longer accepts."""

import pytest

import dynamo
from dynamo.sim import Ring

pytestmark = pytest.mark.thorough


@pytest.fixture
def ring():
    with Ring(nodes=3, partitions=2) as ring:
        yield ring


def reader(ring):
    """Return a client that has read the key before every node changed its sealing key."""
    ring.client()["k"] = "old"
    ring.wait_converged()
    kv = ring.client()
    context = kv.read("k").context
    for host in ring.world.hosts.values():
        host.node.components.visibility.use_secrets(b"another secret", b"")
    return kv, context


def test_a_put_replaces_what_its_caller_read(ring):
    kv, _ = reader(ring)
    kv["k"] = "new"
    assert kv.read("k").siblings == ["new"]


def test_puts_keep_the_value_of_another_writer(ring):
    kv, _ = reader(ring)
    ring.client()["k"] = "theirs"
    kv["k"] = "first"
    kv["k"] = "second"
    assert set(kv.read("k").siblings) == {"second", "theirs"}


def test_a_delete_removes_what_its_caller_read(ring):
    kv, _ = reader(ring)
    kv.delete("k")
    assert "k" not in kv


def test_a_delete_fails_if_the_key_has_changed(ring):
    kv, _ = reader(ring)
    ring.client()["k"] = "theirs"
    with pytest.raises(dynamo.BadContext):
        kv.delete("k")
    assert kv["k"] == "theirs"


def test_an_explicit_context_is_rejected(ring):
    kv, context = reader(ring)
    with pytest.raises(dynamo.BadContext):
        kv.put("k", "new", context=context)
