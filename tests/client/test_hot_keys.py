"""Many callers that write one key, on simulated rings."""

import asyncio

import pytest

import dynamo
from dynamo.sim import Ring

pytestmark = pytest.mark.thorough

CALLERS = 100


def requests(kv):
    return sum(kv.metrics()["requests"]["put"].values())


def together(ring, call, callers=CALLERS, **options):
    """Run `call(kv, number)` in one client per caller, and return the results."""
    return ring.run(*(lambda kv, n=n: call(kv, n) for n in range(callers)), **options)


@pytest.fixture
def ring():
    with Ring(nodes=3, partitions=4) as ring:
        yield ring


VIEWS = {
    "plain key": lambda kv: kv,
    "group": lambda kv: kv.group("orders"),
    "merge function": lambda kv: kv.bucket("default", merge=max),
    "session": lambda kv: kv.with_session(dynamo.Session()),
    "always available": lambda kv: kv.with_options(always_available=True),
    "all replicas": lambda kv: kv.with_options(w="all", durable=True),
}


@pytest.mark.parametrize("view", VIEWS)
def test_simultaneous_plain_puts_take_three_requests_at_most_and_leave_one_value(ring, view):
    def put(kv, number):
        written = VIEWS[view](kv).put("status", number, ttl=60, timeout=0.5)
        return requests(kv), written.siblings

    counts, siblings = zip(*together(ring, put), strict=True)
    assert max(counts) <= 3
    assert not any(siblings)
    reader = VIEWS[view](ring.client())
    assert len(reader.read("status").siblings) == 1
    assert 58 < reader.ttl("status") <= 60


@pytest.mark.parametrize("via", ["n1", "n2", "n3", "n4"])
def test_forwarded_puts_are_combined_too(via):
    with Ring(nodes=4, partitions=4) as ring:
        counts = together(ring, lambda kv, n: kv.put("status", n) and requests(kv), 40, via=via)
        assert max(counts) <= 3
        assert not ring.client().read("status").conflict


@pytest.mark.heavy
def test_a_thousand_clients_that_keep_writing_leave_one_value(ring):
    def write(kv, number):
        for _ in range(3):
            kv["status"] = number
        return requests(kv)

    assert max(together(ring, write, 1000)) <= 9
    assert not ring.client().read("status").conflict


def test_a_put_after_the_burst_wins(ring):
    def put(kv, number):
        kv["status"] = number
        if number == 0:
            ring.advance(0.3)
            kv["status"] = "last"

    together(ring, put, 30)
    assert ring.client()["status"] == "last"


def test_simultaneous_deletes_and_puts_all_finish(ring):
    together(ring, lambda kv, n: kv.put("status", n) if n % 2 else kv.delete("status"))
    assert not ring.client().read("status").conflict


def test_plain_puts_keep_unread_siblings_and_add_one_value(ring):
    for value in "ab":
        ring.client().put("status", value, context=None)
    together(ring, lambda kv, number: kv.put("status", number), 50)
    siblings = ring.client().read("status").siblings
    assert (len(siblings), {"a", "b"} < set(siblings)) == (3, True)


def test_puts_that_follow_a_read_still_conflict(ring):
    ring.client()["status"] = 0

    def put(kv, number):
        kv.get("status")
        ring.advance(0.2)
        kv["status"] = number

    together(ring, put, 10)
    assert sorted(ring.client().read("status").siblings) == list(range(10))


def test_the_context_of_an_overwritten_put_does_not_cover_the_value_that_replaced_it(ring):
    results = together(ring, lambda kv, number: kv.put("status", number), 20)
    kv = ring.client()
    winner = kv["status"]
    for number, written in enumerate(results):
        if number != winner:
            assert winner in kv.put("status", "next", context=written.context).siblings


def test_a_session_reads_the_put_that_overwrote_its_own(ring):
    ring.client()["status"] = "old"
    ring.wait_converged()
    primary, _, stale = ring.client().read("status", explain=True).trace.owners
    ring.partition({stale})
    sessions = [dynamo.Session() for _ in range(20)]
    together(ring, lambda kv, n: kv.with_session(sessions[n]).put("status", n), 20, via=primary)
    reader = ring.client(via=stale, r=1, timeout=0.1)
    for session in sessions:
        with pytest.raises(dynamo.StaleRead):
            reader.with_session(session).get("status")


def test_modify_is_exact_next_to_other_callers(ring):
    together(ring, lambda kv, _: kv.modify("count", lambda n: n + 1, 0, timeout=5), 40)
    assert ring.client()["count"] == 40


@pytest.mark.parametrize("siblings", [[], ["a", "b"]])
def test_the_tasks_of_one_client_share_requests_and_the_last_one_wins(ring, siblings):
    for value in siblings:
        ring.client().put("status", value, context=None)

    async def burst(kv):
        await asyncio.gather(*(kv.put("status", number) for number in range(600)))
        return kv._driver.engine._outbox.sent

    (sent,) = ring.run_async(burst)
    assert sent < 20
    assert set(ring.client().read("status").siblings) == {599, *siblings}


def test_the_tasks_of_one_client_all_fail_if_the_ring_has_no_quorum(ring):
    ring.kill("n2")
    ring.kill("n3")
    ring.advance(10)

    async def burst(kv):
        puts = (kv.put("status", number) for number in range(10))
        return await asyncio.gather(*puts, return_exceptions=True)

    (results,) = ring.run_async(burst)
    assert {type(result) for result in results} == {dynamo.QuorumUnavailable}
