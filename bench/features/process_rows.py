"""The rows of commands, of starting up, and of the stores for tests."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from functools import partial
from itertools import batched
from typing import Any

import fakeredis

import dynamo
import dynamo.sim
from bench.common.deployed import DYNAMO
from bench.features.client_rows import NUMBERS, small_values
from bench.features.rows import SMALL, TIMEOUT_S, Call, Row, Rows, Stores, Task
from bench.peers.servers import binary
from dynamo.embedded.processes import _environment
from dynamo.testing import FakeClient

TEXT = SMALL.hex()[:100]


def _command(stores: Stores, *words: Any, text: str | None = None) -> Call:
    def run() -> str:
        done = subprocess.run(
            [str(word() if callable(word) else word) for word in words],
            input=text,
            capture_output=True,
            text=True,
            cwd=stores.servers.folder,
            env=_environment(),
        )
        if done.returncode:
            raise ValueError(f"{words} failed: {(done.stderr or done.stdout)[-300:]}")
        return done.stdout

    return run


def commands(stores: Stores) -> Rows:
    def ours(*words: Any) -> Call:
        return _command(stores, *DYNAMO, *words, "--url", stores.url)

    def etcdctl(*words: Any, text: str | None = None) -> Call:
        address = stores.etcd_address
        return _command(stores, binary("etcdctl"), "--endpoints", address, *words, text=text)

    def beside_etcd(name: str, task: Task, peer: Task, **options: Any) -> Row:
        has_peer = stores.etcd_address and binary("etcdctl")
        return Row(name, task, peer if has_peer else None, peer_name="etcd", **options)

    put, etcd_put = ours("put", "cli", "x"), etcdctl("put", "cli", "x")
    yield beside_etcd("dynamo put", Task(put), Task(etcd_put))
    yield beside_etcd("dynamo get", Task(ours("get", "cli"), put), Task(etcdctl("get", "cli")))
    for name in "status", "health":
        peer = Task(etcdctl("endpoint", name, "--cluster"))
        yield beside_etcd(f"dynamo {name}", Task(ours(name)), peer)

    size, file = 10_000 * stores.scale, stores.servers.folder / "rows.jsonl"
    keys, once = list(small_values(size)), {"size": size, "is_long": True}
    file.write_text("".join(json.dumps({"id": key, "text": TEXT}) + "\n" for key in keys), "utf-8")
    redis_cli = partial(_command, stores, binary("redis-cli"), "-p", stores.redis_port, "-n", 4)
    pipe = redis_cli("--pipe", text="".join(f"SET {key} {TEXT}\r\n" for key in keys))
    imported = ours("import", file, "--key", "id", "-b", lambda: f"imported{next(NUMBERS)}")
    yield Row("dynamo import", Task(imported), Task(pipe), **once)
    load = partial(stores.kv.bucket("rows").put_many, dict.fromkeys(keys, TEXT), w="all")
    export = ours("export", lambda: f"export{next(NUMBERS)}.jsonl", "-b", "rows")
    yield Row("dynamo export", Task(export, load), Task(redis_cli("--scan"), pipe), **once)

    def fill_etcd() -> None:
        for batch in batched(keys, 125, strict=False):  # etcd's limit is 128
            puts = "".join(f"put rows/{key} {TEXT}\n" for key in batch)
            etcdctl("txn", text=f"\n{puts}\n\n")()

    peer = Task(etcdctl("get", "--prefix", "rows/", "--keys-only"), fill_etcd)
    yield beside_etcd("dynamo scan", Task(ours("scan", "-b", "rows"), load), peer, **once)
    backup = Task(ours("backup", lambda: f"backup{next(NUMBERS)}", "--fetch"))
    yield beside_etcd("dynamo backup", backup, Task(etcdctl("snapshot", "save", "db")), **once)


def start(stores: Stores) -> Rows:
    python = partial(_command, stores, sys.executable, "-P", "-c")
    yield Row(
        "import, connect and get",
        Task(python(f"import dynamo; dynamo.connect({stores.url!r}, timeout=20).get('key')")),
        Task(python(f"import redis; redis.Redis(port={stores.redis_port}).get('key')")),
    )

    def local() -> None:
        with dynamo.local(nodes=1) as ring, ring.client(timeout=TIMEOUT_S) as kv:
            kv["key"] = 1

    yield Row("start dynamo.local", Task(local), None, is_long=True)
    idle = Task(partial(time.sleep, 1))
    yield Row("idle for a second", idle, idle if stores.etcd_address else None, peer_name="etcd")


def test_stores(stores: Stores) -> Rows:
    size = 1_000 * stores.scale
    values, row = small_values(size), partial(Row, peer_name="fakeredis")

    def create_ring() -> None:
        with dynamo.sim.Ring(nodes=3) as ring:
            ring.client().put("key", 1)

    def new_peer() -> Any:
        return fakeredis.FakeRedis(server=fakeredis.FakeServer())

    create_peer = Task(lambda: new_peer().set("key", 1))
    yield row("FakeClient: create", Task(lambda: FakeClient().put("key", 1)), create_peer, 10)
    yield row("sim.Ring: create", Task(create_ring), create_peer, 2)
    with dynamo.sim.Ring(nodes=3) as ring:
        for label, kv in ("FakeClient", FakeClient()), ("sim.Ring", ring.client(timeout=20)):
            peer, many = new_peer(), kv.bucket("many")
            put, set_ = partial(kv.put, "key", SMALL), partial(peer.set, "key", SMALL)
            yield row(f"{label}: put", Task(put), Task(set_), 50)
            load, mset = partial(many.put_many, values), partial(peer.mset, values)
            yield row(f"{label}: put_many", Task(load), Task(mset), size=size)
            yield row(
                f"{label}: scan",
                Task(lambda many=many: len(list(many.scan())), load),
                Task(lambda peer=peer: peer.mget(list(peer.scan_iter(count=1_000))), mset),
                size=size,
                expected=size,
            )
