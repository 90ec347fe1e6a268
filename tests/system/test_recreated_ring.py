"""Open clients, gateways and commands when their ring is recreated at the same addresses."""

from __future__ import annotations

import asyncio
import json
import pickle
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import dynamo
from dynamo.cli.common.shared import Shell
from dynamo.cli.main import main
from dynamo.core.base import reports
from dynamo.integrations.cache import Cache
from dynamo.integrations.sessions import WebSession
from tests.support.plugins.ports import port_ranges
from tests.support.servers.gateway import Api, cause, gateway_for, running
from tests.support.waiting import until

pytestmark = [pytest.mark.net, pytest.mark.thorough]


class Site:
    """Fixed ports, at which each call of `create` replaces the ring with an empty one."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._ports = port_ranges(3)
        self._nodes: list[subprocess.Popen[bytes]] = []
        self.seed = f"127.0.0.1:{self._ports[0]}"
        self.url = f"dynamo://{self.seed}"
        self.key = folder / "shop" / "admin.key"

    def create(self, nodes: int = 1, *flags: str) -> None:
        self.stop()
        ring = self._folder / "shop"
        shutil.rmtree(ring, ignore_errors=True)
        command = [sys.executable, "-m", "dynamo"]
        ports = ["--client-port", str(self._ports[0]), "--peer-port", str(self._ports[1])]
        init = [
            "config",
            "init",
            str(ring),
            "--nodes",
            str(nodes),
            *ports,
            *(flags or ["--no-auth"]),
        ]
        assert main(init) == 0
        for file in sorted(ring.glob("*.toml")):
            start = [*command, "node", "start", "-c", str(file)]
            quiet: dict[str, Any] = dict.fromkeys(("stdout", "stderr"), subprocess.DEVNULL)
            self._nodes.append(subprocess.Popen(start, **quiet))
        url = f"{self.url}?key={self.key}" if "--secure" in flags else self.url
        assert main(["health", "--wait", "60s", "--url", url]) == 0

    def stop(self) -> None:
        while self._nodes:
            node = self._nodes.pop()
            node.kill()
            node.wait()


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    monkeypatch.setenv("DYNAMO_CLUSTER_PARTITIONS", "16")
    site = Site(tmp_path)
    yield site
    site.stop()


def error_of(call: Callable[[], Any]) -> dynamo.DynamoError | None:
    try:
        call()
    except dynamo.DynamoError as error:
        return error
    return None


def switch(kv: dynamo.Bucket[Any]) -> None:
    """Make calls until the client has switched. None of them may look like a timeout."""

    def has_switched() -> bool:
        error = error_of(kv.ping)
        assert error is None or not error.timeout, error
        return error is None

    until(has_switched)


def assert_names_the_cause(kind: type[dynamo.DynamoError], call: Callable[[], Any]) -> None:
    error = error_of(call)
    assert isinstance(error, kind), error
    assert "recreated" in str(error)
    assert (error.retryable, error.maybe_applied) == (False, False)


@pytest.mark.parametrize("via", [False, True])
def test_writes_fail_only_if_they_are_based_on_old_reads(
    site: Site, via: bool, caplog: pytest.LogCaptureFixture
) -> None:
    site.create(3)
    with dynamo.connect(site.url, timeout=10, via=site.seed if via else None) as kv:
        kv.put_many(dict.fromkeys(("read", "written", "deleted"), "old"))
        entry, absent, tags = kv.read("read"), kv.read("absent"), kv.set("tags")
        tags.add("old")
        for value in "ab":
            kv.put("siblings", value, context=None)
        conflict = error_of(lambda: kv["siblings"])
        assert isinstance(conflict, dynamo.ConflictError)

        def recreate(value: Any) -> str:
            site.create(2)  # the third node never responds again
            return "modified"

        with pytest.raises(dynamo.WrongRing):
            kv.modify("modified", recreate)
        switch(kv)
        assert [x.levelname for x in caplog.records if x.name == "dynamo.client"] == ["WARNING"]
        for call in (
            lambda: kv.put("read", "new"),
            lambda: kv.put("read", "again"),
            lambda: kv.delete("read"),
            lambda: kv.put("read", "new", context=entry.context),
            lambda: kv.put("absent", "new", context=absent.context),
            lambda: conflict.resolve("new"),
        ):
            assert_names_the_cause(dynamo.BadContext, call)
        assert_names_the_cause(dynamo.PreconditionFailed, lambda: kv.put("read", 1, if_match=entry))
        assert list(kv.scan()) == []

        kv["written"] = "new"
        del kv["deleted"]
        assert kv.get("read") is None
        kv["read"] = "new"
        tags.add("new", "gone")
        tags.discard("gone")
        assert kv.modify("modified", lambda old: [old]) == [None]
        assert (kv["read"], kv["written"], tags.value) == ("new", "new", {"new"})


def test_open_scans_watches_and_sessions_raise_and_new_ones_work(site: Site) -> None:
    site.create()
    with dynamo.connect(site.url, timeout=10) as kv:
        group, session = kv.group("g"), dynamo.Session()
        group.put_many(dict.fromkeys(range(40), "old"))
        in_session = kv.with_session(session)
        in_session["cart"] = "old"
        token, pickled = session.to_token(), pickle.dumps(in_session)
        iterators = [kv.watch("cart"), group.watch(), kv.scan(), group.range()]
        for iterator in iterators:
            next(iterator)
        site.create()

        for iterator in iterators * 2:  # the first watch is what discovers the new ring
            assert_names_the_cause(dynamo.WrongRing, iterator.__next__)
        with dynamo.connect(site.url, timeout=10) as fresh:
            from_token = fresh.with_session(dynamo.Session.from_token(token))
            for view in from_token, in_session, pickle.loads(pickled):
                assert_names_the_cause(dynamo.WrongRing, lambda: view.put("other", 1))  # noqa: B023
                assert_names_the_cause(dynamo.WrongRing, lambda: view.get("cart"))  # noqa: B023
                assert isinstance(
                    view.get_many(["cart"], raise_on_error=False).failed["cart"], dynamo.WrongRing
                )
        assert list(kv.scan()) == []
        in_session.with_session(dynamo.Session())["cart"] = "new"
        assert next(kv.watch("cart")).value == "new"


def test_batches_do_not_continue_on_the_new_ring(site: Site) -> None:
    site.create()
    items = dict.fromkeys(map(str, range(1_000)), 1)
    with dynamo.connect(site.url, timeout=10) as kv:
        results = kv.put_many(
            items, progress=lambda done: done == 100 and site.create(), raise_on_error=False
        )
        assert {type(error) for error in results.failed.values()} == {dynamo.WrongRing}
        assert list(kv.scan()) == []
        kv.put_many(items, raise_on_error=True)
        with pytest.raises(dynamo.WrongRing):
            kv.delete_all(progress=lambda done: site.create())


def test_the_asyncio_client_fails_what_is_in_flight_and_switches(site: Site) -> None:
    async def main() -> None:
        async with dynamo.connect_async(site.url, timeout=60) as kv:
            await kv.put("config", "old")
            watch = kv.watch("other", retry_for=60)
            await anext(watch)
            site.stop()
            calls = [anext(watch), kv.get("a"), *(kv.put("config", n) for n in range(200))]
            in_flight = asyncio.gather(*calls, return_exceptions=True)
            await asyncio.to_thread(site.create)
            assert {type(error) for error in await in_flight} == {dynamo.WrongRing}
            await kv.put("config", "new")
            assert await kv.get("config") == "new"

    site.create()
    asyncio.run(main())


def test_the_gateway_switches_and_rejects_old_contexts_and_etags(site: Site) -> None:
    site.create()
    with running(gateway_for(site.url)) as url:
        api = Api(url, "default")
        assert api.put("/keys/k", "old").status == 204
        old = api.get("/keys/k").headers
        site.create()
        # On a slow machine, the gateway's periodic refresh has already made it switch.
        assert cause(api.get("/keys/k")) in [(503, "WrongRing"), (404, "KeyMissing")]
        assert api.put("/keys/k", "new").status == 204
        stale = {400: {"dynamo_context": old["dynamo-context"]}, 412: {"if_match": old["etag"]}}
        for status, headers in stale.items():
            reply = api.put("/keys/k", 1, **headers)
            assert (reply.status, "recreated" in reply.json()["message"]) == (status, True)
        assert api.get("/keys/k", if_none_match=old["etag"]).json() == "new"


def test_web_sessions_end_and_caches_refill(site: Site) -> None:
    site.create()
    with dynamo.connect(site.url, timeout=10) as kv:
        cache, session = Cache(kv, "app:"), WebSession(kv, None, json, lambda data: 60)
        cache.set("page", b"old", None)
        assert cache.get("page") == b"old"
        session.run(session.create({"user": "ada"}))
        site.create()
        assert isinstance(error_of(lambda: cache.get("page")), dynamo.WrongRing)
        cache.set("page", b"new", None)
        assert cache.get("page") == b"new"
        assert session.run(session.load()) == {}


def test_a_client_switches_once_its_key_file_is_valid_for_the_new_ring(
    site: Site, tmp_path: Path
) -> None:
    site.create(1, "--secure")
    key = shutil.copy(site.key, tmp_path / "app.key")
    with dynamo.connect(site.url, key=str(key)) as kv:
        kv.put("k", "old", timeout=10)
        site.create(1, "--secure")
        until(lambda: "recreated" in str(error_of(lambda: kv.get("k"))))
        assert isinstance(error_of(lambda: kv.get("k")), dynamo.ConnectionFailed)
        shutil.copy(site.key, key)
        switch(kv)
        assert kv.get("k", timeout=10) is None


def test_commands_never_switch(site: Site) -> None:
    site.create()
    with Shell(True, site.url, 10) as shell:
        nodes, used = shell.connection.nodes(), shell.connection.client()
        used.ping()
        site.create()
        (address,) = nodes.values()
        for call in (
            shell.connection.ring,
            lambda: shell.connection.transport.status(nodes, reports.MEMBERS, 10),
            lambda: shell.connection.transport.change(
                address, "bucket", {"bucket": "62", "ttl_ms": 5}, 10
            ),
            lambda: used.put("k", 1),
            lambda: shell.connection.client().put("k", 1),
        ) * 2:
            assert_names_the_cause(dynamo.WrongRing, call)
    with dynamo.connect(site.url, timeout=10) as kv:
        assert (kv.get("k"), kv.bucket("b").properties().ttl) == (None, None)


def test_an_import_stops_when_its_ring_is_recreated(site: Site) -> None:
    site.create()
    command, pipe = [sys.executable, "-m", "dynamo", "import", "-", "--json"], subprocess.PIPE
    lines = b"".join(b'{"key": "k%d", "value": 1}\n' % n for n in range(30_000))
    with (
        subprocess.Popen([*command, "--url", site.url], stdin=pipe, stdout=pipe) as cli,
        dynamo.connect(site.url, timeout=10) as kv,
    ):
        cli.stdin.write(lines)
        cli.stdin.flush()
        until(lambda: "k0" in kv)
        site.create()
        report = json.loads(cli.communicate(lines, timeout=120)[0])
        assert "recreated" in report["stopped"]
        switch(kv)
        assert list(kv.scan()) == []
