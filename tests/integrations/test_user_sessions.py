"""Listing and revoking all web sessions of one user."""

import asyncio
import json
from uuid import UUID

import pytest
from flask import Flask, session

import dynamo
from dynamo.integrations import asgi, user_sessions
from dynamo.integrations.flask import DynamoSessionInterface
from dynamo.integrations.sessions import Cookie, WebSession
from dynamo.sim import Ring
from dynamo.testing import FakeAsyncClient, FakeClient
from tests.support.web_sessions import ADA, Request

pytestmark = pytest.mark.thorough


def run(kv, flow_of, **fields):
    web = WebSession(kv.bucket("sessions"), None, json, lambda _: 0)
    return kv._driver.run_batch(flow_of(web, fields))


def listed(kv, **fields):
    return {each.id for each in run(kv, user_sessions.list_sessions, **fields)}


def revoke(kv, **fields):
    return run(kv, user_sessions.revoke_sessions, **fields)


@pytest.mark.parametrize("conflicts", ["siblings", "newest"])
def test_only_sessions_with_all_fields_are_revoked_and_no_request_undoes_it(conflicts):
    with Ring(nodes=3) as ring:
        kv = ring.client()
        kv.bucket("sessions").set_properties(conflicts=conflicts)
        own = [Request(kv).save(user=user, tenant="acme") for user in (42, "42", 42)]
        others = [{"user": 42, "tenant": "bolt"}, {"user": 4, "tenant": "acme"}, {"cart": 42}]
        kept = [Request(kv).save(**fields) for fields in others]
        saving, rotating = Request(kv, own[0]), Request(kv, own[1])
        assert listed(kv, user=42, tenant="acme") == {*own}
        assert revoke(kv, user=42, tenant="acme") == 3
        saving.save(cart=["tea"])
        rotating.rotate()
        assert (saving.cookie, rotating.cookie) == (Cookie.KEEP, Cookie.KEEP)
        assert [Request(kv, key) for key in own] == [{}] * 3
        assert [Request(kv, key) for key in kept] == others
        assert revoke(kv, user=42, tenant="acme") == 0


def test_a_session_that_moves_behind_the_scan_is_revoked(monkeypatch):
    fetch = user_sessions._fetch
    with Ring(nodes=3) as ring:
        kv, browser = ring.client(), ring.client()
        for number in range(100):
            Request(kv).save(user=number)
        keys = [Request(kv).save(**ADA) for _ in range(12)]

        def rotate_after_each_page(walk):
            yield from fetch(walk)
            keys[:] = [Request(browser, key).rotate() for key in keys]

        monkeypatch.setattr(user_sessions, "_fetch", rotate_after_each_page)
        revoke(kv, **ADA)
        assert [Request(kv, key) for key in keys] == [{}] * len(keys)


def test_an_incomplete_scan_raises_without_naming_a_session():
    with Ring(nodes=3) as ring:
        kv = ring.client()
        key = Request(kv).save(**ADA)
        ring.kill("n2")
        assert listed(kv, **ADA) == {key}
        ring.kill("n3")
        with pytest.raises(dynamo.ScanUnavailable) as raised:
            revoke(kv, **ADA)
    assert not raised.value.cursor
    assert key not in f"{raised.value} {vars(raised.value)}"


def test_a_failed_revocation_raises_and_can_be_repeated():
    kv = FakeClient()
    key = Request(kv).save(**ADA)
    kv.fail(None, dynamo.QuorumUnavailable, op="put")
    with pytest.raises(dynamo.QuorumUnavailable) as raised:
        revoke(kv, **ADA)
    assert key not in f"{raised.value} {vars(raised.value)}"
    assert revoke(kv, **ADA) == 1


@pytest.mark.parametrize("fields", [{}, {"user": None}, {"user": object()}])
def test_a_user_must_be_named_by_an_id(fields):
    with pytest.raises(dynamo.WrongType):
        revoke(FakeClient(), **fields)


def test_flask_lists_and_revokes_outside_a_request():
    app, user = Flask(__name__), UUID(int=7)
    interface = app.session_interface = DynamoSessionInterface(FakeClient())
    app.add_url_rule("/login", "login", lambda: session.update(user=user) or "")
    app.add_url_rule("/", "index", lambda: str(session.get("user")))
    browser = app.test_client()
    browser.get("/login")
    (found,) = interface.user_sessions(user=user)
    assert found.data == {"user": user}
    assert found.id not in repr(found)
    assert interface.revoke_user_sessions(user=user) == 1
    assert browser.get("/").text == "None"


@pytest.mark.parametrize("is_asyncio", [False, True])
def test_asgi_lists_and_revokes_with_either_client(is_asyncio):
    kv = FakeClient()
    key, store = (
        Request(kv).save(**ADA),
        asgi.SessionStore(FakeAsyncClient(share=kv) if is_asyncio else kv),
    )
    assert [x.id for x in asyncio.run(store.user_sessions(**ADA))] == [key]
    assert asyncio.run(store.revoke_user_sessions(**ADA)) == 1
    assert Request(kv, key) == {}


def test_a_revocation_ends_the_sessions_of_both_sites():
    with Ring(sites={"eu": 3, "us": 3}, partitions=8) as ring:
        clients = eu, us = ring.client(site="eu"), ring.client(site="us")
        own = [Request(kv).save(user="ada") for kv in clients]
        other = Request(us).save(user="bob")
        ring.wait_converged()
        saving = Request(us, own[1])
        assert revoke(eu, user="ada") == 2
        saving.save(cart=["tea"])
        ring.wait_converged()
        assert [Request(kv, key) for kv in clients for key in own] == [{}] * 4
        assert Request(eu, other) == {"user": "bob"}
