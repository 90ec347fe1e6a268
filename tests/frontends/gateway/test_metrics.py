"""The gateway's Prometheus metrics: what they count, their port, and their sum over workers."""

import json
import os
import re
import signal
import socket
import subprocess
import sys

import pytest

from dynamo.cli.main import main
from dynamo.frontends.gateway import metrics
from dynamo.frontends.gateway.metrics import WorkerMetrics, families
from dynamo.server.monitoring.exposition import format_metrics
from tests.support.docs.pages import DOCS
from tests.support.servers.gateway import Api, gateway_for, running
from tests.support.servers.http_client import fetch
from tests.support.servers.redis_client import RedisClient, redis_listener
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


pytest.importorskip("prometheus_client", reason="needs the metrics extra")

REDIS_OK = 'requests_total{outcome="ok",protocol="redis"}'


def samples(text):
    lines = (line.rpartition(" ") for line in text.splitlines() if not line.startswith("#"))
    return {name.removeprefix("dynamo_gateway_"): float(value) for name, _, value in lines}


def outcomes(gateway):
    """Return the request counts other than 0."""
    requests = families([gateway.worker.metrics])[0][3]
    return {" ".join(labels.values()): count for labels, count in requests if count}


def timed(gateway, protocol):
    text = format_metrics(families([gateway.worker.metrics]))
    return samples(text)[f'request_duration_seconds_count{{protocol="{protocol}"}}']


def test_http_requests_are_counted_by_outcome_without_health_checks(ring, kv):
    gateway = gateway_for(ring.url)
    with running(gateway) as url:
        api = Api(url, kv.name)
        assert api.put("/keys/k", 1).status == 204
        assert api.get("/keys/k?wait=1s").status == 200
        assert api.put("/keys/k", 2, if_none_match="*").status == 412
        assert api.get("/keys/missing").status == 404
        assert api.send("PATCH", "/keys/k").status == 405
        assert api.get("/keys/k", host="other.test").status == 403
        assert fetch(url, "/livez").status == fetch(url, "/readyz").status == 200
    failures = {f"http {name}": 1 for name in ("conflict", "not_found", "invalid", "denied")}
    assert outcomes(gateway) == {"http ok": 2, **failures}
    assert timed(gateway, "http") == 3


def test_redis_commands_are_counted_by_outcome(ring, kv):
    with redis_listener(ring.url, {0: kv.name}) as (port, gateway), RedisClient(port) as redis:
        for command in ("PING", "SET k text", "GET missing", "INCR k", "HSET h a 1"):
            redis(*command.split())
    assert outcomes(gateway) == {"redis ok": 3, "redis invalid": 1, "redis unsupported": 1}
    assert timed(gateway, "redis") == 3


def test_both_protocols_count_failures_while_the_ring_is_unreachable():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        url = f"dynamo://127.0.0.1:{closed.getsockname()[1]}"
        with redis_listener(url, timeout=0.05) as (port, gateway), RedisClient(port) as redis:
            assert redis("GET", "k").code == "UNAVAILABLE"
        assert outcomes(gateway) == {"redis unavailable": 1}
        gateway = gateway_for(url)
        with running(gateway) as base:
            assert Api(base, "b").get("/keys/k?timeout=50ms").status == 503
        assert outcomes(gateway) == {"http unavailable": 1}


def test_commands_of_a_transaction_are_counted_with_their_own_outcomes(ring, kv):
    with redis_listener(ring.url, {0: kv.name}) as (port, gateway), RedisClient(port) as redis:
        for command in ("MULTI", "SET k text", "INCR k", "GET k", "EXEC"):
            redis(*command.split())
    assert outcomes(gateway) == {"redis ok": 4, "redis invalid": 1}


def test_every_command_of_a_failed_transaction_counts_as_an_error():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        url = f"dynamo://127.0.0.1:{closed.getsockname()[1]}"
        with redis_listener(url, timeout=0.05) as (port, gateway), RedisClient(port) as redis:
            for command in ("MULTI", "SET a 1", "SET b 1", "EXEC", "MSET c 1 d 1"):
                redis(*command.split())
        assert outcomes(gateway) == {"redis ok": 1, "redis unavailable": 4}


def test_a_batch_is_counted_with_the_status_of_its_failed_operation(ring, kv):
    gateway = gateway_for(ring.url)
    put = {"op": "put", "key": "k", "value": 1, "if_none_match": "*"}
    with running(gateway) as url:
        for _ in range(2):
            operations = [put, {"op": "get", "key": "missing"}]
            assert Api(url, kv.name).post("/batch", {"operations": operations}).status == 200
    assert outcomes(gateway) == {"http ok": 1, "http conflict": 1}


def test_workers_are_summed_and_no_status_or_error_code_adds_a_series():
    workers = [WorkerMetrics(), WorkerMetrics()]
    before = samples(format_metrics(families(workers)))
    for worker, seconds in zip(workers, (0.002, 60), strict=True):
        worker.count_redis("TEXT OF A CLIENT")
        worker.count_http(507)
        worker.record_duration(metrics.REDIS, seconds)
    after = samples(format_metrics(families(workers)))
    assert after.keys() == before.keys()
    assert after['requests_total{outcome="invalid",protocol="redis"}'] == 2
    assert after['requests_total{outcome="internal_error",protocol="http"}'] == 2
    bucket = 'request_duration_seconds_bucket{{le="{}",protocol="redis"}}'
    assert [after[bucket.format(x)] for x in ("0.001", "0.002", "10.0", "+Inf")] == [0, 1, 1, 2]
    assert after['request_duration_seconds_sum{protocol="redis"}'] == 60.002


def test_a_restarted_worker_keeps_the_counters_and_resets_the_connections():
    worker = WorkerMetrics(shared=True)
    for _ in range(2):
        worker.set_redis_connections(5)
        worker.count_start()
        worker.count_redis(None)
    totals = samples(format_metrics(families([worker])))
    assert [totals[x] for x in (REDIS_OK, "worker_restarts_total", "redis_connections")] == [
        2,
        1,
        0,
    ]


def test_the_manual_lists_every_metric_and_outcome():
    section = (DOCS / "reference/metrics.md").read_text("utf-8").partition("## Gateway metrics")[2]
    listed = {*re.findall(r"^\| `([a-z_]+)` \|", section, re.MULTILINE)} - {"outcome"}
    names = {name for name, *_ in families([])}
    assert listed == names.union(*metrics.OUTCOMES.values())


@pytest.mark.parametrize(
    ("address", "message"),
    [
        ("9102", "ADDRESS:PORT"),
        ("[::1]:65536", "ADDRESS:PORT"),
        ("0.0.0.0:0", "--open-metrics"),
    ],
)
def test_an_invalid_or_public_address_is_a_usage_error(address, message, capsys):
    assert main(["gateway", "--json", "--port", "0", "--metrics", address]) == 2
    assert message in json.loads(capsys.readouterr().err)["message"]


@pytest.mark.net
@pytest.mark.slow
def test_counters_include_all_workers_and_survive_their_replacement(ring):
    command = [sys.executable, "-m", "dynamo", "gateway", "--json", "--url", ring.url]
    command += ["--port", "0", "--redis-port", "0", "--workers", "2", "--metrics", "127.0.0.1:0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            urls = json.loads(process.stdout.readline())
            port = int(urls["redis_url"].rpartition(":")[2])
            served_by = []

            def scrape():
                reply = fetch(urls["metrics_url"].removesuffix("/metrics"), "/metrics")
                return samples(reply.body.decode())

            def workers_seen(redis):
                served_by.append(int(re.search(rb"process_id:(\d+)", redis("INFO"))[1]))
                return len({*served_by})

            def has_seen(count):
                with RedisClient(port) as redis:
                    return workers_seen(redis) == count

            until(lambda: has_seen(2))
            with RedisClient(port) as redis:
                workers_seen(redis)
                until(lambda: scrape()["redis_connections"] == 1)
                os.kill(served_by[-1], signal.SIGKILL)
                assert redis.is_closed()
            assert scrape()[REDIS_OK] == len(served_by)
            until(lambda: has_seen(3))
            assert scrape()[REDIS_OK] == len(served_by)
            assert scrape()["worker_restarts_total"] == 1
            until(lambda: scrape()["redis_connections"] == 0)
            assert fetch(urls["url"], "/metrics").status == 404
        finally:
            process.terminate()
    assert process.returncode == 0
