"""A checked workload through three gateways, a node failure and a network partition."""

import json
import random
import re
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from time import monotonic
from urllib.parse import urlsplit

import pytest

import dynamo
from dynamo.bench.engine.check import verify
from dynamo.bench.engine.history import ACKED, FAILED, UNKNOWN, History, ReadLog, WriteLog
from dynamo.client.encoding.codec import JSON
from tests.support.rings.processes import stored_puts
from tests.support.servers.gateway import Api
from tests.support.servers.serving import served
from tests.support.waiting import until

pytestmark = [pytest.mark.net, pytest.mark.timeout(400), pytest.mark.heavy]

KEYS, CALLERS, WRITES_PER_PHASE = 12, 6, 120
STATES = {204: ACKED, 429: FAILED, 503: FAILED, 504: UNKNOWN}


class Caller:
    """Appends to shared lists by read, merge and write, and increments a counter.

    Each request goes to a random gateway, so that no context can stay in one of them.
    """

    def __init__(self, number, apis):
        self.number, self.apis, self.rng = number, apis, random.Random(number)
        self.writes, self.reads, self.increments = WriteLog(), ReadLog(), Counter()
        self._avoided, self._requests = {}, 0

    def send(self, method, path, *value, **headers):
        """Avoid a gateway for a while after it fails, as a load balancer would."""
        self._requests += 1
        usable = [api for api in self.apis if self._avoided.get(api, 0) < self._requests]
        api = self.rng.choice(usable or self.apis)
        reply = api.send(method, path, *value, **headers)
        if reply.status >= 500:
            self._avoided[api] = self._requests + 30
        return reply

    def run(self, stop):
        while not stop.is_set():
            self.append(self.rng.randrange(KEYS))
            self.increments[state_of(self.send("POST", "/counters/total", {"increment": 1}))] += 1

    def append(self, key):
        begun, reply = monotonic(), self.send("GET", f"/keys/{key}?format=entry&r=1")
        if reply.status != 200:
            assert state_of(reply) == FAILED
            return
        entry = reply.json()
        values = [sibling["value"] for sibling in entry["siblings"]]
        self.reads.record(key, begun, monotonic(), tags(values))
        tag = (self.number, self.writes.begin(key, monotonic()))
        value = {"tag": tag, "items": sorted({tag, *items(values)})}
        reply = self.send("PUT", f"/keys/{key}", value, dynamo_context=entry["context"])
        self.writes.end(tag[1], monotonic(), state_of(reply))


def state_of(reply):
    assert reply.status in STATES, reply.body
    assert reply.status == 204 or reply.json()["maybe_applied"] == (reply.status == 504)
    return STATES[reply.status]


def tags(values):
    return [tuple(value["tag"]) for value in values]


def items(values):
    return {tuple(item) for value in values for item in value["items"]}


def resent_tags(attempts):
    """Return the tags of the puts that were stored more than once, at least once as a retry."""
    puts = [(payload[1:], is_retry) for payload, is_retry in attempts if payload[0] == JSON]
    assert puts, "the nodes logged no put"
    counts = Counter(text for text, _ in puts)
    return {*tags(json.loads(text) for text, is_retry in puts if is_retry and counts[text] > 1)}


def is_resent_put(finding, resent, final):
    """Whether a false sibling fits the limit "A resent put may reappear" in the manual.

    The nodes must have logged that the put was resent, and it must be gone after convergence.
    """
    key, number, seq = map(int, re.match(r"key (\d+) held \((\d+), (\d+)\)", finding).groups())
    print(f"{finding}; the first put was resent: {(number, seq) in resent}")
    return (number, seq) in resent and (number, seq) not in tags(final[key])


def run_through_faults(ring, callers):
    stop = threading.Event()

    def acked():
        return sum(caller.writes.state.count(ACKED) for caller in callers)

    with ThreadPoolExecutor(CALLERS) as pool:
        runs = [pool.submit(caller.run, stop) for caller in callers]
        try:
            for step in (
                lambda: None,
                lambda: ring.kill("n3"),
                lambda: ring.start("n3"),
                lambda: ring.partition(["n1", "n2"], ["n3", "n4", "n5"]),
                ring.heal,
            ):
                step()
                goal = acked() + WRITES_PER_PHASE
                until(lambda goal=goal: acked() >= goal or any(run.done() for run in runs), 90)
        finally:
            stop.set()
    for run in runs:
        run.result()


def test_no_acknowledged_write_is_lost_through_a_kill_and_a_partition(tmp_path, monkeypatch):
    stored_puts.install(tmp_path, monkeypatch)
    with dynamo.local(nodes=5, auth=False) as ring, ExitStack() as stack:
        # One gateway is on each side of the partition, and the second also loses its only node.
        seeds = [urlsplit(ring.url_of(node)).netloc for node in ("n1", "n3")]
        urls = [*(f"dynamo://{seed}?via={seed}" for seed in seeds), ring.url]
        commands = [served("gateway", "--url", url, "--port", "0") for url in urls]
        apis = [Api(stack.enter_context(command), "default") for command in commands]
        callers = [Caller(number, apis) for number in range(CALLERS)]
        run_through_faults(ring, callers)
        ring.wait_converged(120)
        with ring.client(r="all", timeout=10) as kv:
            final = {key: kv.read(str(key)).siblings for key in range(KEYS)}
            total = kv.counter("total").value

    history = History()
    for caller in callers:
        history.writes[caller.number], history.reads[caller.number] = caller.writes, caller.reads
        for seq, state in enumerate(caller.writes.state):
            is_present = (caller.number, seq) in items(final[caller.writes.key[seq]])
            assert state == UNKNOWN or is_present == (state == ACKED)
    findings = verify(history, {key: tags(values) for key, values in final.items()})
    resent = resent_tags(stored_puts.read(tmp_path))
    print(f"resent puts: {sorted(resent)}")
    unexplained = [x for x in findings.false_siblings if not is_resent_put(x, resent, final)]
    findings.false_siblings = unexplained
    assert findings.good, findings.to_json()["examples"]
    increments = sum((caller.increments for caller in callers), Counter())
    assert increments[ACKED] <= total <= increments[ACKED] + increments[UNKNOWN]
    states = {*increments, *(state for caller in callers for state in caller.writes.state)}
    assert states != {ACKED}, "the faults did not affect any write"
    assert any(any(caller.reads.several) for caller in callers), "no read returned siblings"
    print(f"{findings.writes} writes, {findings.reads} reads, increments {increments}: {total}")
