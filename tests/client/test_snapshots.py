"""Clients in copies of a memory snapshot, and on a machine whose clocks have stood still."""

import subprocess
import sys
from functools import partial
from itertools import cycle, islice

import pytest

import dynamo
from dynamo.client.drivers import sockets
from dynamo.core.base import frames
from dynamo.core.base import messages as m
from dynamo.core.base.frames import encode_frame
from tests.support.fakes.socket_ring import SocketFakeRing
from tests.support.fakes.stalls import ignore_stalls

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


def test_copies_of_a_snapshot_share_neither_put_ids_nor_sender_ids():
    with SocketFakeRing() as ring:
        subprocess.run([sys.executable, "-c", PROGRAM, ring.url], check=True)
        ids = [x.put_id for _, requests in ring.frames for x in requests if type(x) is m.Put]
        assert len(set(ids)) == 18
        assert len(ring.clients) == 6


def test_a_client_keeps_its_sender_id_when_it_replaces_its_sockets():
    with SocketFakeRing() as ring, dynamo.connect(ring.url, timeout=10) as kv:
        kv["a"] = 1
        sockets = kv._driver._sockets
        for address in list(sockets._sockets):
            sockets._replace(0, address)
        kv["a"] = 2
        assert len(ring.clients) == 1


@pytest.mark.thorough
def test_calls_recover_after_the_clocks_stood_still_and_no_lower_quorum_is_advised(monkeypatch):
    """To the nodes, the client's requests are a minute old."""

    def encode_late(tag, sender, boot, sent_ms, *rest):
        return encode_frame(tag, sender, boot, sent_ms - 60_000, *rest)

    ignore_stalls(monkeypatch)
    with dynamo.local(nodes=3, partitions=8, durability="memory") as ring, ring.client() as kv:
        kv.put("a", 0, timeout=30)
        while any(node.responded_ms < 0 for node in kv._driver.engine.ring.nodes):
            kv.get("a", r="all", timeout=30)  # a node cannot tell that a first frame is late
        for module in frames, sockets:
            monkeypatch.setattr(module, "encode_frame", encode_late)
        hints = []
        for call in islice(cycle([partial(kv.put, "a", 1), partial(kv.get, "a")]), 60):
            try:
                call()
                break
            except dynamo.DynamoError as error:
                hints.append(error.hint)
    assert 2 <= len(hints) < 60
    assert all("pause" in hint and "=1" not in hint for hint in hints[:2])
