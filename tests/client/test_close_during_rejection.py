"""Closing a client while a node rejects its access key does not affect the process's other clients.

ZeroMQ's only I/O thread blocks permanently on an event for a monitor that has lost its reader.
"""

import asyncio
import gc
import json

import pytest
import zmq

import dynamo
from dynamo.client.drivers import sockets
from dynamo.client.errors import DynamoError

pytestmark = pytest.mark.net


class RejectingServer:
    """Leaves a client's handshake unfinished until `reject` is called."""

    def __init__(self, key_file):
        self.context = zmq.Context()
        self.authenticator = self.context.socket(zmq.REP)
        self.authenticator.bind("inproc://zeromq.zap.01")
        self.listener = self.context.socket(zmq.ROUTER)
        server, self.listener.curve_secretkey = zmq.curve_keypair()
        self.listener.curve_server = True
        port = self.listener.bind_to_random_port("tcp://127.0.0.1")
        self.url = f"dynamo://127.0.0.1:{port}?key={key_file}"
        public, secret = (key.decode() for key in zmq.curve_keypair())
        fields = {"name": "shop", "public": public, "secret": secret, "server": server.decode()}
        key_file.write_text(json.dumps(fields))
        key_file.chmod(0o600)

    def reject(self):
        assert self.authenticator.poll(30_000)
        version, request, *_ = self.authenticator.recv_multipart()
        with self.listener.get_monitor_socket(zmq.EVENT_DISCONNECTED) as events:
            self.authenticator.send_multipart([version, request, b"400", b"", b"", b""])
            events.poll(1_000)  # a client whose I/O thread is blocked does not disconnect
            self.listener.disable_monitor()

    def is_reachable_from(self, context):
        with self.context.socket(zmq.PULL) as receiver, context.socket(zmq.PUSH) as sender:
            sender.linger = 0
            sender.connect(f"tcp://127.0.0.1:{receiver.bind_to_random_port('tcp://127.0.0.1')}")
            sender.send(b"")
            return bool(receiver.poll(20_000))


@pytest.fixture
def server(tmp_path):
    server = RejectingServer(tmp_path / "shop.key")
    yield server
    server.context.destroy(linger=0)


def close_blocking_client(url):
    with dynamo.connect(url, timeout=0.1) as kv, pytest.raises(DynamoError):
        kv.get("tea")


def abandon_blocking_client(url):
    def abandon():
        with pytest.raises(DynamoError):
            dynamo.connect(url, timeout=0.1).get("tea")
        gc.collect()

    with pytest.warns(ResourceWarning):
        abandon()


def close_asyncio_client(url):
    async def get():
        async with dynamo.connect_async(url, timeout=0.1) as kv:
            with pytest.raises(DynamoError):
                await kv.get("tea")

    asyncio.run(get())


@pytest.mark.parametrize(
    "use_client", [close_blocking_client, abandon_blocking_client, close_asyncio_client]
)
def test_the_shared_context_still_connects(server, monkeypatch, use_client):
    close, rejections = zmq.Socket.close, []

    def reject_after_monitor_closes(socket, linger=None):
        is_monitor = not socket.closed and socket.type == zmq.PAIR
        close(socket, linger)
        if is_monitor and socket.context is sockets.shared_context():
            server.reject()
            rejections.append(socket)

    monkeypatch.setattr(zmq.Socket, "close", reject_after_monitor_closes)
    use_client(server.url)
    assert len(rejections) == 1
    assert server.is_reachable_from(sockets.shared_context())
