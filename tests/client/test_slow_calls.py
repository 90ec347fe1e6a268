"""The log of slow calls, traces of every single-key call, and metrics by bucket."""

import asyncio
import logging
import os
import signal
import threading
import time

import pytest

import dynamo
from dynamo.client.drivers.slow_calls import RECORDS_MAX, WINDOW_MS, SlowCallLog
from dynamo.client.options import Options, parse_url
from dynamo.client.protocol.metrics import BUCKETS_MAX
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.params import GetParams
from dynamo.core.base import messages as m
from dynamo.sim import Ring
from dynamo.testing import FakeClient

SESSION_ID = "5e551013"


@pytest.fixture
def records(caplog):
    caplog.set_level(logging.WARNING, "dynamo.client.slow_calls")
    return lambda: [record for record in caplog.records if hasattr(record, "slow_call")]


@pytest.fixture(scope="module")
def ring():
    with dynamo.local(nodes=1) as started:
        yield started


def stall(ring, seconds):
    """Stop the node for at least this long from now."""
    pid = ring._process("n1").pid
    os.kill(pid, signal.SIGSTOP)
    threading.Timer(seconds, os.kill, (pid, signal.SIGCONT)).start()


@pytest.mark.net
@pytest.mark.thorough
def test_the_record_tells_a_slow_node_from_slow_code_and_omits_the_key(ring, records):
    with ring.client(timeout=30, wait=30) as kv:
        carts = kv.bucket("carts")
        stall(ring, 0.6)
        carts.put(SESSION_ID, b"x" * 2000)
        carts.modify(SESSION_ID, lambda value: time.sleep(0.4) or b"")
        stall(ring, 0.6)
        carts.get_many([SESSION_ID, "b"])
    put, modify, bulk = (record.slow_call for record in records())
    assert (put["call"], put["bucket"], put["nodes"], put["outcome"]) == (
        "put",
        "carts",
        ["n1"],
        "ok",
    )
    assert put["bytes_sent"] >= 2000 <= modify["bytes_received"]
    assert put["attempts"] >= 1
    assert sum(x["node_ms"] + x["waited_ms"] for x in put["requests"]) > 250
    assert (modify["call"], [x["kind"] for x in modify["requests"]]) == ("modify", ["get", "put"])
    assert modify["client_ms"] >= 390
    assert (bulk["call"], len(bulk["requests"])) == ("get_many", 1)
    assert not any(SESSION_ID in str(vars(record)) for record in records())


@pytest.mark.net
@pytest.mark.thorough
def test_an_asyncio_client_logs_a_failed_call_and_its_key_on_request(ring, records):
    async def main():
        async with dynamo.connect_async(ring.url, log_keys=True, wait=30) as kv:
            stall(ring, 3)
            with pytest.raises(dynamo.DynamoError) as raised:
                await kv.delete("a\nb", timeout=0.4)
            await kv.ping(timeout=30)  # slow, but no call on a key
        return type(raised.value).__name__

    error = asyncio.run(main())
    (record,) = records()
    assert (record.slow_call["call"], record.slow_call["outcome"]) == ("delete", error)
    assert "delete of 'a\\nb' in bucket 'default'" in record.getMessage()


def test_the_log_is_rate_limited_and_counts_what_it_omits(records):
    log, op = SlowCallLog(Options()), Op(m.Get, b"\1ak", 0, GetParams(r=0, pr=0, flags=0))
    op.done = True
    for now_ms in [1000] * (RECORDS_MAX + 5) + [1000 + WINDOW_MS]:
        log.record(now_ms - 300, now_ms, [op])
    assert [x.slow_call["omitted"] for x in records()] == [0] * RECORDS_MAX + [5]
    assert SlowCallLog(parse_url("dynamo://db1?slow_call=0")).threshold_ms > 10**9


CALLS = {
    "get": lambda kv, **how: kv.get("k", **how),
    "add": lambda kv, **how: kv.add("k", 2, **how),
    "add new": lambda kv, **how: kv.add("new", 2, **how),
    "touch": lambda kv, **how: kv.touch("k", 60, **how),
    "ttl": lambda kv, **how: kv.ttl("k", **how),
    "modify": lambda kv, **how: kv.modify("k", lambda n: n + 1, **how),
    "must exist": lambda kv, **how: kv.modify("k", lambda n: n + 1, must_exist=True, **how),
    "pop": lambda kv, **how: kv.pop("k", **how),
    "setdefault": lambda kv, **how: kv.setdefault("k", 2, **how),
    "increment": lambda kv, **how: kv.counter("hits", **how).increment(),
    "elements": lambda kv, **how: kv.set("tags", **how).value,
    "item": lambda kv, **how: kv.with_options(**how)["k"],
    "in": lambda kv, **how: "k" in kv.with_options(**how),
}


def test_every_single_key_call_is_traced_with_an_unchanged_result():
    with Ring(nodes=3) as ring:
        kv = ring.client()
        for name, call in CALLS.items():
            plain, traced = kv.bucket(name), kv.bucket(f"{name}, traced")
            plain["k"] = traced["k"] = 1
            earlier, expected = dynamo.last_trace(), call(plain)
            assert dynamo.last_trace() is earlier, name
            assert call(traced, explain=True) == expected, name
            trace = dynamo.last_trace()
            assert trace is not earlier, name
            assert (len(trace.owners), str(trace)[:8]) == (3, "answered"), name


def test_a_failed_call_has_its_trace_and_an_invalid_one_has_none():
    kv = FakeClient()
    kv.time_out("k", op="put")
    with pytest.raises(dynamo.QuorumTimeout) as raised:
        kv.modify("k", abs, 0, explain=True)
    assert raised.value.trace == dynamo.last_trace()
    assert str(raised.value.trace).startswith("failed")
    with pytest.raises(dynamo.KeyInvalid):
        kv.get("", explain=True)
    assert dynamo.last_trace() is None


def test_metrics_are_counted_for_a_bounded_number_of_buckets():
    kv = FakeClient()
    kv.bucket("carts").get("k")
    kv.bucket("carts").group("g").get("k")
    kv.fail(None, dynamo.Overloaded)
    with pytest.raises(dynamo.Overloaded):
        kv.bucket("cart").get("sk")
    for number in range(BUCKETS_MAX + 1):
        kv.bucket(f"b{number}").get("k")
    metrics = kv.metrics()
    gets = {name: each["requests"]["get"] for name, each in metrics["by_bucket"].items()}
    assert (gets["carts"], gets["cart"]) == ({"ok": 2}, {"ok": 0, "Overloaded": 1})
    assert (len(gets), gets[""]) == (BUCKETS_MAX + 1, {"ok": 3})
    assert metrics["requests"]["get"] == {"ok": BUCKETS_MAX + 3, "Overloaded": 1}
    registry = pytest.importorskip("prometheus_client").CollectorRegistry()
    registry.register(dynamo.Collector(shop=kv))
    labels = {"client": "shop", "bucket": "carts", "kind": "get"}
    assert registry.get_sample_value("dynamo_client_bucket_request_seconds_count", labels) == 2
