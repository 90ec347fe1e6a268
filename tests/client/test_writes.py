"""Write semantics as histories, in which the clients a, b and c stand for separate processes.

Most tests run on both simulated and real rings. `test_shop` covers contention between processes,
and `test_call_flows` covers the underlying flows step by step.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

import dynamo
import dynamo.sim
from dynamo.core.base import messages as m
from dynamo.testing import FakeClient
from tests.support.rings.manual.base import ManualRing

Connect = Callable[..., dynamo.Client]


@pytest.fixture(params=["simulated", pytest.param("real", marks=pytest.mark.net)])
def new_ring(request: pytest.FixtureRequest) -> Callable[[int], Any]:
    """Return a factory for rings of a given size."""
    if request.param == "simulated":
        return lambda nodes: dynamo.sim.Ring(nodes=nodes)
    return lambda nodes: dynamo.local(nodes=nodes, durability="memory")


@pytest.fixture
def connect() -> Iterator[Connect]:
    """Return a factory for clients, which are closed after the test."""
    with ExitStack() as clients:

        def connected(ring: Any, **options: Any) -> dynamo.Client:
            if not isinstance(ring, dynamo.sim.Ring):
                options.setdefault("timeout", 10)
            return clients.enter_context(ring.client(**options))

        yield connected


@pytest.fixture
def ring(new_ring: Callable[[int], Any]) -> Iterator[Any]:
    with new_ring(3) as ring:
        yield ring


@pytest.fixture
def simulated() -> Iterator[dynamo.sim.Ring]:
    with dynamo.sim.Ring(nodes=3) as ring:
        yield ring


def shown(kv: dynamo.Client) -> list[Any]:
    """Return all values of "k", as read by a separate request."""
    with dynamo.request():
        return sorted(kv.read("k").siblings, key=str)


def in_thread(call: Callable[[], Any]) -> None:
    thread = threading.Thread(target=call)
    thread.start()
    thread.join()


# --- writes without a read ------------------------------------------------------------------------


def test_put_without_a_read_replaces_the_value_of_any_writer(ring: Any, connect: Connect) -> None:
    a, b = connect(ring), connect(ring)
    a["k"] = 1
    b["k"] = 2
    a["k"] = 3
    assert shown(b) == [3]
    b["k"] = 4
    del a["k"]
    assert shown(b) == []


def test_put_takes_a_second_round_trip_only_after_another_writer(
    ring: Any, connect: Connect
) -> None:
    a, b = connect(ring), connect(ring)
    a["k"] = b["k"] = 0
    traces = [a.put("k", n, explain=True).trace for n in (1, 2)]
    traces.append(b.put("k", 3, explain=True).trace)
    assert [len(trace.asked) for trace in traces] == [2, 1, 2]


def split(ring: Any, connect: Connect) -> None:
    """Write L and R on the two sides of a network partition, then heal it."""
    ring.partition({"n1", "n2"}, {"n3", "n4", "n5"})
    connect(ring, via="n1").put("k", ["L"])
    connect(ring, via="n4").put("k", ["R"])
    ring.heal()
    ring.wait_converged()


@pytest.mark.heavy
def test_puts_replace_each_other_but_keep_siblings_until_they_are_read(
    new_ring: Callable[[int], Any],
    connect: Connect,
) -> None:
    with new_ring(5) as ring:
        split(ring, connect)
        c = connect(ring)
        c["k"] = ["C"]
        c["k"] = ["D"]
        assert shown(c) == [["D"], ["L"], ["R"]]
        for number in range(200):
            connect(ring)["k"] = [number]
        assert shown(c) == [["L"], ["R"], [199]]
        with pytest.raises(dynamo.ConflictError) as caught:
            c.get("k")
        c["k"] = [item for value in caught.value.siblings for item in value]
        assert len(shown(c)) == 1


@pytest.mark.thorough
def test_put_with_a_merge_function_merges_siblings(
    new_ring: Callable[[int], Any],
    connect: Connect,
) -> None:
    with new_ring(5) as ring:
        split(ring, connect)
        connect(ring, merge=dynamo.merge.union)["k"] = ["C"]
        (merged,) = shown(connect(ring))
        assert sorted(merged) == ["C", "L", "R"]


@pytest.mark.thorough
def test_delete_without_a_read_removes_siblings(
    new_ring: Callable[[int], Any],
    connect: Connect,
) -> None:
    with new_ring(5) as ring:
        split(ring, connect)
        del connect(ring)["k"]
        assert shown(connect(ring)) == []


def test_high_latency_writer_is_not_starved_by_a_busy_one() -> None:
    with dynamo.sim.Ring(nodes=3) as ring:

        def far(kv: dynamo.Client) -> None:
            ring.world.network.slow("far", 50)  # each way
            for number in range(5):
                kv["k"] = f"a{number}"

        def near(kv: dynamo.Client) -> None:
            for number in range(300):
                kv["k"] = f"b{number}"
                ring.advance(0.02)

        ring.run(far, near, timeout=1)
        ring.client()["k"] = "last"
        assert shown(ring.client()) == ["last"]


# --- writes after a read --------------------------------------------------------------------------


def test_put_keeps_writes_made_since_its_read_as_siblings(simulated: Any) -> None:
    a, b = simulated.client(), simulated.client()
    a["k"] = ["tea"]
    assert a["k"] == ["tea"]
    b["k"] = [*b["k"], "jam"]
    simulated.advance(11)
    a["k"] = ["tea", "milk"]
    assert shown(b) == [["tea", "jam"], ["tea", "milk"]]


def test_repeated_puts_after_one_read_add_only_one_sibling(ring: Any, connect: Connect) -> None:
    a, b = connect(ring), connect(ring)
    a["k"] = "job"
    assert a["k"] == "job"
    b["k"] = b["k"] + ", cancel"
    for number in range(100):
        a["k"] = f"saved {number}"
    assert shown(b) == ["job, cancel", "saved 99"]


def test_requests_in_one_process_do_not_share_read_contexts(ring: Any, connect: Connect) -> None:
    a, b = connect(ring), connect(ring)
    for other in (a, b):
        with dynamo.request():
            a["k"] = 1
        with dynamo.request():
            assert a["k"] == 1
        with dynamo.request():
            other["k"] = 2
        with dynamo.request():
            a["k"] = 3
        assert shown(b) == [3]
    a["k"] = 1
    assert a["k"] == 1  # outside a request, the thread is the scope
    b["k"] = 2
    a["k"] = 3
    assert shown(b) == [2, 3]


def test_request_scope_extends_to_its_threads_and_tasks() -> None:
    kv = FakeClient()

    def read() -> None:
        assert kv.get("k", []) == []

    for run in (
        lambda: in_thread(dynamo.in_request(read)),
        lambda: asyncio.run(asyncio.to_thread(read)),
    ):
        with dynamo.request():
            run()
            with dynamo.request():
                kv["k"] = ["b"]
            kv["k"] = ["a"]
        assert shown(kv) == [["a"], ["b"]]
        with dynamo.request():
            del kv["k"]


@pytest.mark.invariant("I35")
@pytest.mark.parametrize("wait", [0, 3])
def test_threads_that_share_a_client_do_not_lose_each_others_additions(wait: float) -> None:
    kv, both = FakeClient(), threading.Barrier(2)

    def add(item: str) -> None:
        stored = kv.get("k", [])
        both.wait()
        kv.advance(wait)
        both.wait()
        kv["k"] = [*stored, item]

    threads = [threading.Thread(target=add, args=(item,)) for item in "xy"]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert shown(kv) == [["x"], ["y"]]


def test_read_in_another_thread_does_not_update_this_threads_context() -> None:
    kv = FakeClient()
    kv["k"] = "job"
    assert kv["k"] == "job"
    with dynamo.request():
        kv["k"] = "cancel"
    in_thread(lambda: kv["k"])
    for number in range(3):
        kv["k"] = number
    assert shown(kv) == [2, "cancel"]


def test_an_idle_thread_keeps_the_write_of_another_thread() -> None:
    kv = FakeClient()
    kv["k"] = 1
    assert kv["k"] == 1
    in_thread(lambda: kv.put("k", kv["k"] + 1))
    kv.advance(3_600)
    kv["k"] = "mine"
    assert shown(kv) == [2, "mine"]


# --- modify ---------------------------------------------------------------------------------------


def test_slow_modify_under_contention_applies_once_or_not_at_all(simulated: Any) -> None:
    counted, doubtful = [0], []

    def busy(kv: dynamo.Client) -> None:
        for _ in range(40):
            kv.modify("k", lambda n: n + 1, 0)
            counted[0] += 1

    def slowly(n: int) -> int:
        simulated.advance(0.02)
        return n + 1

    def slow(kv: dynamo.Client) -> None:
        for _ in range(5):
            try:
                kv.modify("k", slowly, 0)
                counted[0] += 1
            except dynamo.Overtaken as error:
                doubtful.append(error.maybe_applied)

    simulated.run(busy, busy, busy, slow, timeout=1)
    assert shown(simulated.client()) == counted
    assert counted[0] >= 120
    assert not any(doubtful)


@pytest.mark.thorough
@pytest.mark.parametrize("conflicts", ["siblings", "newest"])
def test_concurrent_modify_calls_all_apply(simulated: Any, conflicts: str) -> None:
    simulated.client().set_properties(conflicts=conflicts)

    def visit(kv: dynamo.Client) -> None:
        for _ in range(20):
            kv.modify("k", lambda n: n + 1, 0)

    simulated.run(*[visit] * 8, timeout=5)
    assert shown(simulated.client()) == [160]


# --- delayed frames -------------------------------------------------------------------------------


def values(manual_ring: ManualRing, node: str) -> list[bytes]:
    return [value[1] for value in manual_ring.get(node).values]


def test_delayed_put_round_does_not_overwrite_later_writes() -> None:
    """One node rejects a put because x exists, and a slow node stores it. A client reads both
    values and writes w. Then the put's next round arrives, with the context of x.
    """
    manual_ring = ManualRing()
    slow, quick, _ = manual_ring.owners()
    manual_ring.put(quick, "x")
    refused = manual_ring.put(quick, "v", again=False)
    assert isinstance(refused, m.Conflict)
    manual_ring.put(slow, "v", mode=m.BLIND)
    manual_ring.put(quick, "w", mode=m.CAUSAL, context=manual_ring.get(quick).context)
    late = manual_ring.put(quick, "v", context=refused.context, attempt=1, again=False)
    assert isinstance(late, m.PutOk)
    assert values(manual_ring, quick) == [b"w"]


def test_delayed_first_put_frame_stores_nothing() -> None:
    manual_ring = ManualRing()
    a, b, _ = manual_ring.owners()
    manual_ring.put(a, "1")
    for value in ("2", "3"):
        manual_ring.put(a, value)
    for node in (a, b):
        manual_ring.put(node, "1", again=False)
        assert values(manual_ring, node) == [b"3"]
