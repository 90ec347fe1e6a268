"""etcd over gRPC. Messages are encoded directly, since slower generated code would bias results."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from bench.common.stores import RunningStore
from bench.peers.servers import HOST, absent, binary, ports, servers
from dynamo.bench.engine.drivers import StoreDriver
from dynamo.bench.engine.loops import ERROR, MAYBE, TIMEOUT

KV = "/etcdserverpb.KV/"
STATUS = "/etcdserverpb.Maintenance/Status"
MEMBERS = 3
GUARANTEE = "synced on 2 of 3 members; linearizable reads; unavailable without a majority"


def varint(value: int) -> bytes:
    """Encode a Protocol Buffers varint."""
    out = bytearray()
    while value > 127:
        out.append(value & 127 | 128)
        value >>= 7
    return bytes([*out, value])


def field(number: int, data: bytes) -> bytes:
    """Encode a length-delimited field."""
    return varint(number << 3 | 2) + varint(len(data)) + data


def fields(data: bytes) -> Iterator[tuple[int, Any]]:
    """Yield (number, value) for each field of a message."""
    at = 0

    def number() -> int:
        nonlocal at
        value = shift = 0
        while True:
            byte = data[at]
            at += 1
            value |= (byte & 127) << shift
            if byte < 128:
                return value
            shift += 7

    while at < len(data):
        key = number()
        kind = key & 7
        if kind == 0:
            yield key >> 3, number()
        elif kind == 2:
            size = number()
            yield key >> 3, data[at : at + size]
            at += size
        else:
            raise ValueError(f"a field of kind {kind} is not expected from etcd")


class Etcd:
    """Three members on loopback."""

    def missing(self) -> str:
        return absent([("etcd", "apt-get install etcd-server")], [("grpc", "grpcio")])

    @contextmanager
    def start(self, nodes: int, durability: str, options: dict[str, Any]) -> Iterator[RunningStore]:
        all_ports = ports(2 * MEMBERS)
        clients, peers = all_ports[:MEMBERS], all_ports[MEMBERS:]
        cluster = ",".join(f"m{i}=http://{HOST}:{port}" for i, port in enumerate(peers))
        with servers("etcd") as group:
            for i, (client, peer) in enumerate(zip(clients, peers, strict=True)):
                urls = [f"http://{HOST}:{client}", f"http://{HOST}:{peer}"]
                command = [binary("etcd"), "--name", f"m{i}", "--data-dir", f"m{i}"]
                command += ["--listen-client-urls", urls[0], "--advertise-client-urls", urls[0]]
                command += ["--listen-peer-urls", urls[1]]
                command += ["--initial-advertise-peer-urls", urls[1]]
                command += ["--initial-cluster", cluster, "--initial-cluster-token", "bench"]
                command += ["--logger", "zap", "--log-level", "error"]
                group.launch(f"m{i}", command)
            leaders: list[int] = []

            def led() -> bool:
                leaders[:] = [port for port in clients if is_leader(port)]
                return bool(leaders)

            group.await_true("etcd", led)
            spec = EtcdDriver.spec(address=f"{HOST}:{leaders[0]}", timeout_s=options["timeout_s"])
            leader = clients.index(leaders[0])
            yield RunningStore(spec, GUARANTEE, {"serializable": True}, group.pids, leader=leader)


def is_leader(port: int) -> bool:
    """Return whether the member at this port is the leader."""
    import grpc

    with grpc.insecure_channel(f"{HOST}:{port}") as channel:
        try:
            reply = channel.unary_unary(STATUS)(b"", timeout=0.5)
        except grpc.RpcError:
            return False
    status = dict(fields(reply))
    return status.get(4, 0) != 0 and dict(fields(status[1])).get(2) == status[4]


class EtcdDriver(StoreDriver):
    """One gRPC channel to the leader."""

    def __init__(self, address: str, timeout_s: float, serializable: bool = False) -> None:
        self._address = address
        # A serializable read uses the member's own replica, which may be stale.
        self._suffix = varint(7 << 3) + varint(1) if serializable else b""
        self._timeout_s = timeout_s

    async def connect(self) -> None:
        import grpc.aio

        self._channel = grpc.aio.insecure_channel(self._address)
        self._put = self._channel.unary_unary(KV + "Put")
        self._range = self._channel.unary_unary(KV + "Range")
        self._remove = self._channel.unary_unary(KV + "DeleteRange")
        await self.read("connected?")

    async def read(self, key: str) -> list[bytes]:
        wanted = field(1, key.encode()) + self._suffix
        reply = await self._range(wanted, timeout=self._timeout_s)
        return [
            value
            for number, pair in fields(reply)
            if number == 2
            for inner, value in fields(pair)
            if inner == 5
        ]

    async def update(self, key: str, value: bytes) -> None:
        await self._put(field(1, key.encode()) + field(2, value), timeout=self._timeout_s)

    async def delete(self, key: str) -> None:
        await self._remove(field(1, key.encode()), timeout=self._timeout_s)

    async def close(self) -> None:
        await self._channel.close()

    def outcome(self, error: Exception, writing: bool) -> str:
        import grpc

        if writing:
            return MAYBE
        code = error.code() if isinstance(error, grpc.RpcError) else None
        return TIMEOUT if code == grpc.StatusCode.DEADLINE_EXCEEDED else ERROR
