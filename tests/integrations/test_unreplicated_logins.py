"""Requests that reach replicas which lack a login, in Django, Flask and FastAPI.

Django's settings are global, so its checks run in a separate process.
"""

import asyncio
import json
import subprocess
import sys
from http.cookies import SimpleCookie

import pytest

from dynamo.integrations.sessions import COOKIE_IDS_MAX, Cookie, ids_in
from dynamo.sim import Ring
from dynamo.testing import FakeClient
from tests.support import ROOT
from tests.support.applications import web_apps
from tests.support.web_sessions import ADA, Request

pytestmark = pytest.mark.thorough

LOGIN, UNKNOWN = "set:user:ada", "x" * 40


class Browser:
    """Keeps one cookie. `send` takes a client, the steps and the cookie."""

    def __init__(self, send, clients, cookie=""):
        self.send, self.clients, self.cookie = send, clients, cookie

    def visit(self, site, steps="show"):
        body, header = self.send(self.clients[site], steps, self.cookie)
        for morsel in SimpleCookie(header).values():
            self.cookie = morsel.value
        return json.loads(body)


def send_flask(kv, steps, cookie):
    browser = web_apps.flask_app(kv).test_client(use_cookies=False)
    response = browser.get(f"/{steps}", headers={"Cookie": f"session={cookie}"})
    return response.data, response.headers.get("Set-Cookie", "")


def send_fastapi(kv, steps, cookie):
    messages, headers = [], [(b"cookie", f"session={cookie}".encode())]
    scope = {"type": "http", "method": "GET", "path": f"/{steps}", "query_string": b""}

    async def send(message):
        messages.append(message)

    asyncio.run(web_apps.fastapi_app(store=kv)(scope | {"headers": headers}, None, send))
    return messages[1]["body"], dict(messages[0]["headers"]).get(b"set-cookie", b"").decode()


def send_django(kv, steps, cookie, **settings):
    from django.test import Client, override_settings

    with override_settings(DYNAMO_URL=kv, **settings):
        headers = {"Cookie": f"session={cookie}"} if cookie else {}
        response = Client().get(f"/{steps}", headers={"Host": "127.0.0.1", **headers})
    return response.content, response.cookies.output(header="")


def check_sites(send, wait_s):
    """Each browser logs in at eu, and then does something else at us, which is cut off."""
    with Ring(sites={"eu": 3, "us": 3}, partitions=4) as ring:
        clients = {site: ring.client(site=site) for site in ("eu", "us")}
        ring.cut_off("us")
        ring.advance(wait_s)
        browsers = [Browser(send, clients) for _ in range(7)]
        reading, writing, emptying, leaving, leaving_later, rotating, planted = browsers
        for browser in browsers:
            browser.visit("eu", LOGIN)
        first = {browser: browser.cookie for browser in browsers}
        assert (reading.visit("us"), reading.cookie) == ({}, first[reading])
        writing.visit("us", "set:csrf:1")
        assert (writing.visit("eu", "set:page:2"), writing.visit("us")) == (
            ADA | {"page": "2"},
            {"csrf": "1"},
        )
        emptying.visit("us", "set:message:1")
        emptying.visit("us", "pop:message")
        leaving.visit("us", "logout")
        leaving_later.visit("us", "set:csrf:1")
        first[leaving_later] = leaving_later.cookie
        leaving_later.visit("us", "logout")
        assert leaving.cookie == leaving_later.cookie == ""
        rotating.visit("us", "rotate/set:name:bob")
        planted.visit("us", "set:user:bob")
        ring.heal()
        ring.wait_converged()
        for site in clients:
            assert reading.visit(site) == emptying.visit(site) == ADA
            assert writing.visit(site) == ADA | {"csrf": "1", "page": "2"}
            assert rotating.visit(site) == {"name": "bob"}
            assert planted.visit(site) == {"user": "bob"}
            ring.wait_converged()
        for browser in leaving, leaving_later, planted:
            assert Browser(send, clients, first[browser]).visit("eu") == {}
        writing.visit("us", "set:page:3")
        stranger = Browser(send, clients, UNKNOWN)
        stranger.visit("us", LOGIN)
        assert len(writing.cookie) == len(stranger.cookie) == 40
        assert stranger.cookie != UNKNOWN


@pytest.mark.parametrize(("send", "wait_s"), [(send_flask, 0), (send_fastapi, 10)])
def test_a_login_survives_requests_to_a_site_that_lacks_it(send, wait_s):
    check_sites(send, wait_s)


def test_django():
    subprocess.run([sys.executable, "-W", "error", "-m", __name__], cwd=ROOT, check=True)


def check_django_deletes_only_a_cookie_that_is_known_to_be_invalid():
    from django.contrib.sessions.backends.base import SessionBase
    from django.test import override_settings

    from dynamo.integrations.django.sessions import SessionStore

    with Ring(sites={"eu": 3, "us": 3}, partitions=4) as ring:
        clients = {site: ring.client(site=site) for site in ("eu", "us")}
        revoked, expired, late = (Browser(send_django, clients) for _ in range(3))
        revoked.visit("eu", LOGIN)
        Browser(send_django, clients, revoked.cookie).visit("eu", "logout")
        expired.cookie = Request(clients["eu"], lifetime=1).save(**ADA)
        ring.wait_converged()
        ring.cut_off("us")
        late.visit("eu", LOGIN)
        ring.advance(2)
        key = late.cookie
        late.send = lambda *request: send_django(*request, SESSION_SAVE_EVERY_REQUEST=True)
        assert late.visit("us") == revoked.visit("us") == expired.visit("us") == {}
        assert (late.cookie, revoked.cookie, bool(expired.cookie)) == (key, "", True)
        with override_settings(DYNAMO_URL=clients["us"]):
            session = SessionStore(key)
            assert (asyncio.run(session.aget("user")), session.session_key) == (None, None)
            asyncio.run(session.asave())  # as a view does to get a key
            assert (len(session.session_key), session.is_empty()) == (40, False)
            session.save()
            assert ids_in(session.session_key)[1:] == [key]
            for look in bool, SessionStore.is_empty:
                session = SessionStore(key)
                session.get("user")
                assert bool(session) == (not hasattr(SessionBase, "__bool__"))  # new in Django 6.1
                look(session)
                session.save()
                assert (len(session.session_key), session.session_key != key) == (40, True)
                assert session
                session.save()
                assert len(session.session_key) == 40
        ring.heal()
        ring.wait_converged()
        assert (expired.visit("us"), expired.cookie, late.visit("us")) == ({}, "", ADA)


def check_django_keeps_the_cookie_after_a_degraded_read():
    with Ring(nodes=3, partitions=4) as ring:
        clients = {name: ring.client(via=name, always_available=True) for name in ("n1", "n3")}
        ring.partition({"n1", "n2"}, {"n3"})
        browser = Browser(send_django, clients)
        browser.visit("n1", LOGIN)
        assert browser.visit("n3") == {}
        assert browser.visit("n1") == ADA


def test_a_login_that_only_fallback_nodes_have_stays_in_the_cookie():
    with Ring(nodes=5, partitions=1) as ring:
        replicas = set(ring.world.table.owners(0))
        fallbacks = set(ring.nodes) - replicas
        near, far = ring.client(via=min(replicas)), ring.client(via=min(fallbacks))
        ring.partition(replicas, fallbacks)
        ring.advance(10)
        request = Request(near, Request(far).save(**ADA))
        request.save(a=1)
        ring.heal()
        ring.wait_converged()
        assert Request(near, request.stored.cookie) == ADA | {"a": 1}


def test_emptying_a_stale_session_keeps_the_cookie():
    with Ring(sites={"eu": 3, "us": 3}, partitions=4) as ring:
        eu, us = ring.client(site="eu"), ring.client(site="us")
        key = Request(eu).save(message=1)
        ring.wait_converged()
        ring.cut_off("us")
        Request(eu, key).save(**ADA)
        request = Request(us, key)
        del request["message"]
        request.save()
        assert request.cookie is Cookie.SET


def test_a_cookie_has_a_bounded_number_of_ids_and_keeps_the_oldest():
    with Ring(nodes=3, partitions=4) as ring:
        ring.kill("n3")
        ids = [letter * 40 for letter in "abcdefgh"[:COOKIE_IDS_MAX]]
        request = Request(ring.client(), ".".join(ids))
        assert [request.save(a=1), *ids[1:]] == ids_in(request.stored.cookie)
    assert ids_in(".".join([UNKNOWN, *ids])) == ids_in(f"{UNKNOWN}.") == ids_in(None) == []


def test_an_old_id_next_to_a_live_one_has_no_access_to_its_successor():
    kv = FakeClient()
    old, own = Request(kv).save(a=1), Request(kv).save(b=2)
    login = Request(kv, old)
    login.update(ADA)
    new = login.rotate()
    request = Request(kv, f"{own}.{old}")
    assert request == {"b": 2}
    request.logout()
    assert Request(kv, new) == ADA | {"a": 1}


if __name__ == "__main__":
    web_apps.django_app()
    check_sites(send_django, 0)
    check_django_deletes_only_a_cookie_that_is_known_to_be_invalid()
    check_django_keeps_the_cookie_after_a_degraded_read()
