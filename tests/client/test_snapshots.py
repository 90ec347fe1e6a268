"""Clients in copies of a memory snapshot, and on a machine whose clocks have stood still."""

import subprocess
import sys

import pytest

import dynamo
from dynamo.core.base import messages as m
from tests.support.fakes.socket_ring import SocketFakeRing

pytestmark = pytest.mark.net

# Like a restored snapshot, each copy keeps its process id and runs no fork hook. The engine is used
# before the snapshot, but without sockets, because a fork does not copy ZeroMQ's threads.
PROGRAM = """
import asyncio, ctypes, os, sys
pid = os.getpid()
os.getpid = lambda: pid
import dynamo
from dynamo.client.protocol.op import Op
from dynamo.core.base.messages import Put
kv = dynamo.connect(sys.argv[1], timeout=10)
async_kv = dynamo.connect_async(sys.argv[1], timeout=10)
for client in kv, async_kv:
    op = Op(Put, b"key", 0, kv._calls.put_params(payload=b""))
    client._driver.engine.submit(0, op)
    assert op.put_id and client._driver.engine.take_completed() == [op]
async def write():
    await async_kv.put("a", 1)
    await asyncio.gather(async_kv.put("b", 1), async_kv.put("c", 1))
for _ in range(3):
    if not (copy := ctypes.PyDLL(None).fork()):
        kv["a"] = 1
        kv.put_many({"b": 1, "c": 1}).check()
        asyncio.run(write())
        os._exit(0)
    assert os.waitpid(copy, 0)[1] == 0
"""


def test_copies_of_a_snapshot_share_no_put_ids():
    with SocketFakeRing() as ring:
        subprocess.run([sys.executable, "-c", PROGRAM, ring.url], check=True)
        ids = [x.put_id for _, requests in ring.frames for x in requests if type(x) is m.Put]
        assert len(set(ids)) == 18


@pytest.mark.parametrize("paused_ms", [60_000, -60_000])
def test_calls_succeed_at_once_after_the_clocks_stood_still(paused_ms):
    """With a negative pause, it is the clocks of the nodes that have."""
    with dynamo.local(nodes=1, durability="memory") as ring, ring.client(timeout=30) as kv:
        kv["a"] = 0
        for call in lambda: kv.put("a", 1), kv.counter("c").increment, lambda: kv["a"]:
            kv._driver.engine.ring.nodes[0].clock._offset_ms -= paused_ms
            call()
        assert (kv["a"], kv.counter("c").value, kv.metrics()["retries"]) == (1, 1, 0)
