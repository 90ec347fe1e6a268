"""A caller's next write replaces its own `touch`, conditional writes and merge write-backs."""

from __future__ import annotations

import pytest

import dynamo
from dynamo.core.base import messages as m
from dynamo.core.coordinator.serving import Serving
from dynamo.sim import Ring
from dynamo.testing import FakeClient


@pytest.mark.parametrize("options", [{}, {"r": 1}, {"via": "n2"}], ids=str)
@pytest.mark.parametrize("is_replaced", [True, False])
def test_writes_replace_a_touch_of_a_row_with_the_second_dot_of_a_put(options, is_replaced):
    for finish, expected in (lambda kv: kv.delete("k"), []), (lambda kv: kv.put("k", 3), [3]):
        with Ring(nodes=3, seed=1, partitions=1) as ring:
            kv, session = ring.client(), dynamo.Session()
            primary = kv.put("warm", 1).acked_by[0]
            kv = kv.with_session(session)
            kv.get("k")
            ring.partition([primary])
            kv["k"] = 1  # also stored by the primary
            if is_replaced:
                kv["k"] = 2
            ring.heal()
            ring.wait_converged()
            kv = ring.client(**options).with_session(session)
            assert kv.touch("k", 3600)
            finish(kv)
            assert ring.client().read("k", r="all").siblings == expected


def test_a_delete_removes_a_touch_of_a_value_with_a_hidden_tombstone():
    kv = FakeClient()
    kv["k"] = 1
    kv.get("k")
    with dynamo.request():
        kv.delete("k", context=None)
    kv.touch("k", 60)
    del kv["k"]
    assert "k" not in kv


@pytest.mark.parametrize("has_dots", [True, False])
def test_a_put_keeps_a_touched_value_that_another_client_wrote(has_dots, monkeypatch):
    if not has_dots:  # as with nodes before 0.8.0
        monkeypatch.setattr("dynamo.core.values.dvv.dots_of", lambda clock, values: None)
    with Ring(nodes=3, seed=1) as ring:
        kv, other = ring.client(), ring.client()
        kv["k"] = "read"
        kv.get("k")
        kv.touch("k", 60)
        assert not kv.put("k", "same").siblings
        other["k"] = "same"
        kv.touch("k", 60)
        assert sorted(kv.put("k", "mine").siblings) == ["mine", "same"]


def test_a_touch_reads_the_replicas_directly(monkeypatch):
    flags, real = [], Serving.direct_read

    def direct_read(self, get, *args):
        flags.append(get.flags)
        return real(self, get, *args)

    monkeypatch.setattr(Serving, "direct_read", direct_read)
    with Ring(nodes=3, seed=1) as ring:
        kv = ring.client()
        kv.put("k", 1, w="all")
        flags.clear()
        kv.touch("k", 60)
    assert flags
    assert all(x & m.WITH_DOTS for x in flags)


def test_a_put_replaces_the_own_write_that_a_touch_missed():
    with Ring(nodes=3, seed=1, partitions=1) as ring:
        kv = ring.client(r=1, w=1)
        primary = kv.put("k", "old", w="all").acked_by[0]
        kv.get("k")
        ring.partition([primary])
        kv["k"] = "new"
        ring.kill(primary)
        ring.advance(1)
        kv.touch("k", 60)  # a replica that has only the old value responds
        ring.heal()
        ring.start(primary)
        ring.wait_converged()
        assert ring.client().read("k", r="all").siblings == ["new"]
        kv["k"] = "last"
        assert ring.client().read("k", r="all").siblings == ["last"]


@pytest.mark.parametrize("name", ["touch", "if_match", "add"])
def test_a_delete_removes_a_conditional_write_that_timed_out(name):
    kv = FakeClient()
    if name != "add":
        kv["k"] = 1
    entry = kv.read("k")
    calls = {
        "touch": lambda: kv.touch("k", 60),
        "if_match": lambda: kv.put("k", 2, if_match=entry),
        "add": lambda: kv.add("k", 2),
    }
    kv.time_out("k", applied=True, op="put")
    with pytest.raises(dynamo.QuorumTimeout):
        calls[name]()
    del kv["k"]
    assert "k" not in kv


def test_a_timed_out_touch_does_not_let_a_delete_remove_an_unread_value():
    kv = FakeClient()
    kv.get("k")
    with dynamo.request():
        kv["k"] = "unread"
    kv.time_out("k", applied=True, op="put")
    with pytest.raises(dynamo.QuorumTimeout):
        kv.touch("k", 60)
    with pytest.raises(dynamo.ConflictError):
        del kv["k"]
    assert kv["k"] == "unread"


def test_a_delete_removes_a_merge_write_back_that_timed_out():
    kv = FakeClient(write_back=True).bucket("b", merge=sum)
    kv.put("k", 1, context=None)
    kv.put("k", 2, context=None)
    kv.time_out("k", applied=True, op="put")
    assert kv["k"] == 3
    del kv["k"]
    assert "k" not in kv
