"""Sessions of each framework on multi-worker servers, through node failures and partitions."""

from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import dynamo
from tests.support.applications.web_apps import FRAMEWORKS, UWSGI, get, serve

pytestmark = [pytest.mark.net, pytest.mark.timeout(400), pytest.mark.heavy]
USERS = 24
ADA = {"user": "ada"}


def each(function: Callable[[Any], Any], items: Iterable[Any]) -> list[Any]:
    with ThreadPoolExecutor(4) as pool:
        return list(pool.map(function, items))


def log_in(host: str, users: int) -> list[str]:
    return each(lambda _: get(host, "/set:user:ada").cookie, range(users))


def expect(host: str, path: str, cookies: list[str], session: dict[str, str]) -> None:
    assert each(lambda cookie: get(host, path, cookie).session, cookies) == [session] * len(cookies)


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_concurrent_requests_during_a_node_failure(framework: str) -> None:
    with dynamo.local(nodes=3) as ring, serve(framework, f"{ring.url}?timeout=10s") as host:
        cookies = log_in(host, USERS)

        def visit(cookie: str) -> None:
            if cookie == cookies[USERS // 4]:
                ring.kill("n2")
            assert get(host, "/set:a:1/meanwhile/set:b:2", cookie).status == 200
            assert get(host, "/show", cookie).session == ADA | {"a": "1", "b": "2"}
            slow = get(host, "/set:c:3/meanwhile/logout", cookie)
            assert (slow.status, slow.cookie) == (400 if framework == "django" else 200, cookie)

        each(visit, cookies)
        ring.start("n2")  # it holds sessions from before their logout
        expect(host, "/show", cookies, {})

        (cookie,) = log_in(host, 1)
        ring.kill("n1")
        ring.kill("n2")
        assert get(host, "/show", cookie) == (500, None, cookie)


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_network_partition_in_a_last_write_wins_bucket(framework: str) -> None:
    with (
        dynamo.local(nodes=3, durability="memory") as ring,
        ring.client(timeout=10) as kv,
        serve(framework, f"{ring.url_of('n1')}?via=n1&timeout=10s") as majority,
        serve(framework, f"{ring.url_of('n3')}?via=n3&timeout=10s&r=1&w=1") as isolated,
    ):
        kv.bucket("sessions").set_properties(conflicts="newest", ttl=3600)
        leaving, staying = log_in(majority, USERS), log_in(isolated, USERS // 2)
        ring.wait_converged()
        ring.partition({"n1", "n2"}, {"n3"})
        expect(majority, "/logout", leaving, {})
        expect(majority, "/set:a:1", staying, ADA | {"a": "1"})
        expect(isolated, "/set:b:2", leaving + staying, ADA | {"b": "2"})
        rotated = get(isolated, "/rotate", leaving[0]).cookie
        expect(isolated, "/show", [rotated], ADA | {"b": "2"})
        ring.heal()
        ring.wait_converged()
        for host in isolated, majority:
            expect(host, "/show", [rotated, *leaving], {})
            expect(host, "/show", staying, ADA | {"a": "1", "b": "2"})


def test_an_always_available_site_with_a_hot_rate_limit_survives_losing_two_nodes() -> None:
    pytest.importorskip("django_ratelimit")
    with dynamo.local(nodes=3) as ring, serve("limited", f"{ring.url}?timeout=10s") as host:
        cookies = log_in(host, 16)

        def visit(cookie: str, victim: str, visits: int) -> None:
            for number in range(visits):
                if (cookie, number) == (cookies[0], visits // 4):
                    ring.kill(victim)
                reply = get(host, f"/set:{victim}:{number}", cookie)
                assert reply.status == 200
                assert reply.session.items() >= (ADA | {victim: str(number)}).items()

        for victim, visits in ("n1", 16), ("n2", 8):
            with ThreadPoolExecutor(len(cookies)) as pool:
                list(pool.map(partial(visit, victim=victim, visits=visits), cookies))
        fresh = get(host, "/rotate", log_in(host, 1)[0]).cookie
        expect(host, "/logout", cookies[:1], {})
        ring.start("n1")
        ring.start("n2")
        ring.wait_converged(timeout=60)
        expect(host, "/show", [fresh], ADA)
        expect(host, "/show", cookies[:1], {})
        expect(host, "/show", cookies[1:], ADA | {"n1": "15", "n2": "7"})


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_workers_share_a_directory_and_generate_every_id(framework: str, tmp_path: Path) -> None:
    with serve(framework, str(tmp_path / "data")) as host:
        cookies = log_in(host, 20)
        expect(host, "/show", cookies, ADA)
        slow = get(host, "/rotate/meanwhile/logout", cookies.pop())
        expect(host, "/show", [slow.cookie], {})
        for steps in "/rotate", "/clear/set:user:ada", "/logout/set:user:ada":
            old = cookies.pop()
            expect(host, "/show", [get(host, steps, old).cookie], ADA)
            expect(host, "/show", [old], {})
            for chosen in "session=" + "a" * 32, "session=" + "x" * 2000, "session=\xe9 \xff":
                expect(host, "/show", [get(host, "/set:user:ada" + steps, chosen).cookie], ADA)
                expect(host, "/show", [chosen], {})


@pytest.mark.skipif(not UWSGI.exists(), reason="uWSGI is not installed")
def test_the_first_request_of_a_uwsgi_worker_succeeds(tmp_path: Path) -> None:
    """uWSGI forks without running Python's fork hooks."""
    with serve("flask", str(tmp_path / "data"), uwsgi=True) as host:
        expect(host, "/show", log_in(host, 8), ADA)
