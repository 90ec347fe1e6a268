"""The limits of slow links, ring changes and sites."""

import asyncio
import random
from contextlib import suppress

import pytest

import dynamo
from dynamo.sim import Ring
from tests.docs.limits.steps import reconnect, replicas, small_ring, two_sites
from tests.support.rings.simulated.connections import line_of, primary_of

pytestmark = pytest.mark.thorough

LARGE = random.Random(0).randbytes(100_000)


def limit_link(ring, kv, mbit):
    ring.world.network.limit(line_of(kv).name, int(mbit * 1e6 / 8))


def seconds(ring, call):
    began = ring.now
    call()
    return ring.now - began


def test_a_large_value_delays_the_other_calls_of_its_client():
    with small_ring(1, timeout_ms_max=10_000) as ring:
        kv = ring.client(timeout=10)
        kv["small"] = 1
        limit_link(ring, kv, 1)

        def read(_):
            ring.advance(0.05)
            return seconds(ring, lambda: kv["small"])

        assert ring.run(lambda _: kv.put("large", LARGE), read)[1] > 0.5


def test_a_put_sends_its_value_to_each_other_replica_over_one_link():
    with small_ring(timeout_ms_max=10_000, replica_timeout_ms=5_000) as ring:
        kv = ring.client(timeout=10)
        ring.limit_bandwidth(primary_of(ring), mbit=8)  # 0.1 s for the value
        assert 0.3 <= seconds(ring, lambda: kv.put("k", LARGE, w="all")) < 0.4


def test_writes_of_a_bulk_call_time_out_if_the_link_slows_down():
    with small_ring() as ring:
        kv = ring.client()
        limit_link(ring, kv, 100)
        ring.world.at(ring.now_ms + 150, limit_link, ring, kv, 1)
        results = kv.put_many({f"k{n}": LARGE[:20_000] for n in range(100)}, raise_on_error=False)
        assert results.failed


def test_a_first_bulk_write_of_more_than_10_kb_takes_several_round_trips():
    with small_ring() as ring:
        kv = ring.client()
        kv["warm"] = 1
        ring.world.network.slow(line_of(kv).name, 50)
        one = seconds(ring, lambda: kv.put("k", LARGE[:4_000]))
        assert seconds(ring, lambda: kv.put_many(dict.fromkeys("abcde", LARGE[:4_000]))) > 1.5 * one


def test_concurrent_calls_time_out_behind_a_burst():
    async def main(kv):
        await kv.put("warm", 1)
        limit_link(ring, kv, 1)
        burst = (kv.put(f"k{n}", LARGE[:20_000]) for n in range(20))
        await asyncio.gather(*burst, return_exceptions=True)
        with pytest.raises(dynamo.DynamoError):
            await kv.put("small", 1, timeout=0.5)
        await asyncio.sleep(10)
        await kv.put("small", 1)

    with small_ring() as ring:
        ring.run_async(main)


def test_one_failed_replica_of_two_blocks_a_transfer():
    with small_ring(n=2) as ring:
        leaving, failed = replicas(ring)
        ring.kill(failed)
        ring.advance(3)
        with pytest.raises(dynamo.DynamoError):
            ring.leave(leaving, timeout=20)
        assert leaving in replicas(ring)


@pytest.mark.parametrize(("round_trip", "moves"), [(0.4, True), (1.1, False)])
def test_no_transfer_finishes_with_round_trips_of_a_second(round_trip, moves):
    with Ring(nodes=4, partitions=1, probe_timeout_ms=3_000, suspicion_ms=9_000) as ring:
        ring.client()["k"] = 1
        leaving = primary_of(ring)
        for name in ring.nodes:
            ring.slow(name, network=round_trip / 4)
        with suppress(dynamo.DynamoError):
            ring.leave(leaving, timeout=60)
        assert (leaving not in replicas(ring)) == moves


def test_a_former_replica_keeps_its_rows_while_its_requests_take_seconds():
    with Ring(nodes=4, partitions=1, probe_timeout_ms=6_000, suspicion_ms=20_000) as ring:
        ring.client()["k"] = 1
        ring.wait_converged()
        ring.slow(leaving := primary_of(ring), network=1.2)
        with pytest.raises(dynamo.DynamoError):
            ring.leave(leaving, timeout=60)
        replica = ring.world.hosts[leaving].node.replica
        assert (leaving in replicas(ring), replica.keys) == (False, 1)
        ring.heal()
        ring.advance(30)
        assert replica.keys == 0


def test_an_empty_member_gets_an_outdated_ring_from_a_peer_that_was_cut_off():
    with small_ring(5) as ring:
        before = replicas(ring)
        member, outsider = sorted({*ring.nodes} - {*before})
        ring.kill(outsider)
        ring.kill(before[0])
        ring.advance(3)
        ring.remove(before[0], force=True)
        ring.wipe(member)
        ring.partition([outsider, member])
        for name in outsider, member:
            ring.start(name)
        ring.advance(10)
        assert list(ring.world.hosts[member].node.table.owners(0)) == before
        ring.client(via=member)["k"] = 1
        assert reconnect(ring)["k"] == 1


def test_a_write_crosses_the_link_once_for_each_remote_replica():
    with two_sites(n=3) as (ring, eu, _):
        ring.limit_bandwidth("us", mbit=8)  # 0.1 s for the value
        assert 0.3 <= seconds(ring, lambda: eu.put("k", LARGE, w="all", sites=2, timeout=9)) < 0.45


@pytest.mark.parametrize("is_peer_down", [False, True])
def test_an_empty_replica_of_a_site_that_is_cut_off_needs_both_others(is_peer_down):
    with two_sites(n=3) as (ring, _, us):
        us["k"] = 1
        ring.wait_converged()
        ring.cut_off("us")
        empty, peer, _ = ring.sites["us"]
        if is_peer_down:
            ring.kill(peer)
        ring.wipe(empty)
        ring.start(empty)
        ring.advance(20)
        assert ring.world.hosts[empty].node.trust.synced(0) != is_peer_down
        if is_peer_down:
            with pytest.raises(dynamo.DynamoError):
                us.get("k")
