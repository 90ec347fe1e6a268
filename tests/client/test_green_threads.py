"""Under gevent and eventlet, greenlets share a client as threads do, whenever they are patched."""

import asyncio
import json
import subprocess
import sys
from importlib.util import find_spec
from itertools import product

import pytest

import dynamo
from dynamo.client.causality.callers import Callers

pytestmark = [
    pytest.mark.net,
    pytest.mark.thorough,
    pytest.mark.skipif(
        not (find_spec("gevent") and find_spec("eventlet")), reason="needs the test-thorough extra"
    ),
]

MOMENTS = "first", "before the first call", "after a call", "never"
# Each greenlet reads before any of them writes. The parent stalls the node during the reads.
PROGRAM = """
import json, os, sys
url, library, moment = sys.argv[1:]
if library == "gevent":
    from gevent import monkey, sleep, spawn
    patch, join = monkey.patch_all, lambda job: job.get()
else:
    if library == "eventlet-asyncio":
        os.environ["EVENTLET_HUB"] = "asyncio"
    from eventlet import monkey_patch as patch, sleep, spawn
    join = lambda job: job.wait()
if moment == "first":
    patch()
import dynamo
kv = dynamo.connect(url, timeout=10).bucket(library + moment.replace(" ", ""))
if moment == "before the first call":
    patch()
kv["cart"] = []
if moment == "after a call":
    patch()
profile, arrived = kv.map("profile"), []
def job(item):
    try:
        cart = kv["cart"]
    finally:
        arrived.append(item)
    with profile as fields:
        fields.set("items").add(item)
        sleep(0.01)
        while len(arrived) < 8:
            sleep(0.01)
    kv["cart"] = [*cart, item]
print(flush=True)
input()
for each in [spawn(job, item) for item in range(8)]:
    join(each)
cart = kv.get("cart", merge=dynamo.merge.union)
print(json.dumps([sorted(cart), sorted(profile.value["items"])]))
"""


@pytest.fixture(scope="module")
def ring():
    with dynamo.local(nodes=1, partitions=8, durability="memory") as started:
        yield started


@pytest.mark.parametrize(
    ("library", "moment"),
    [*product(["gevent", "eventlet"], MOMENTS), ("eventlet-asyncio", "first")],
)
def test_each_greenlet_has_its_own_reads_and_survives_a_slow_response(ring, library, moment):
    command = [sys.executable, "-W", "ignore", "-c", PROGRAM, ring.url, library, moment]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as program:
        assert program.stdout.readline()
        ring.pause("n1")
        try:
            with pytest.raises(subprocess.TimeoutExpired):
                program.communicate(b"\n", timeout=0.3)
        finally:
            ring.resume("n1")
        try:
            output = program.communicate(timeout=60)[0]
        finally:
            program.kill()
    assert json.loads(output) == [list(range(8))] * 2


def test_asyncio_tasks_in_one_greenlet_have_their_own_reads():
    from greenlet import greenlet

    callers = Callers()

    async def own_cache():
        return callers.current_cache()

    async def two_tasks():
        return await asyncio.gather(own_cache(), own_cache())

    first, second = greenlet(asyncio.run).switch(two_tasks())
    assert first is not second
