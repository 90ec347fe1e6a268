"""The shared session implementation, on simulated rings."""

import marshal
from collections.abc import Iterator
from decimal import Decimal
from typing import Any

import pytest

import dynamo
from dynamo.client.calls.edits import EditRejected
from dynamo.core.values.web_session import GRACE_MS, WRAPPER, Field, Record, merge
from dynamo.examples import websessions
from dynamo.integrations import sessions
from dynamo.integrations.session_records import LARGE_BYTES, read
from dynamo.integrations.sessions import UNVERIFIED_MAX, Cookie, WebSession
from dynamo.sim import Ring
from dynamo.testing import FakeClient, check_merge
from tests.support.web_sessions import ADA, Request

pytestmark = pytest.mark.thorough


@pytest.fixture(params=["siblings", "newest"])
def ring(request: pytest.FixtureRequest) -> Iterator[Ring]:
    with Ring(nodes=3) as ring:
        ring.client().bucket("sessions").set_properties(conflicts=request.param, ttl=5)
        yield ring


def split(ring: Ring) -> tuple[Any, Any]:
    ring.wait_converged()
    ring.partition({"n1", "n2"}, {"n3"})
    return ring.client(via="n1"), ring.client(via="n3", r=1, w=1)


def heal(ring: Ring) -> None:
    ring.heal()
    ring.wait_converged()


def test_the_merge_converges() -> None:
    check_merge(
        merge,
        Record({"a": Field(1, b"x"), "b": Field(2, b"")}, 5, 10),
        Record({"a": Field(1, b"y"), "b": Field(1, b"z")}, 7, 8, unverified=frozenset("u")),
        Record({}, 3, 4, successors=frozenset("t"), late_logout=True),
        Record({}, 1, 1, revoked=True, successors=frozenset("s")),
    )


@pytest.mark.parametrize("legacy", [False, True])
def test_a_partition_loses_no_field_and_undoes_no_logout(ring: Ring, legacy: bool) -> None:
    kv = ring.client()
    keys = [letter * 32 if legacy else Request(kv).save(**ADA) for letter in "abc"]
    if legacy:
        kv.bucket("sessions").put_many(dict.fromkeys(keys, ADA), ttl=100).check()
    staying, leaving, rotating = keys
    one, other = split(ring)
    Request(one, staying).save(a=None, both=1)
    Request(one, leaving).logout()
    Request(other, rotating).logout()
    ring.advance(1)
    Request(other, staying).save(b=2, both=2)
    Request(other, leaving).save(b=2)
    rotated = Request(one, Request(one, rotating).rotate()).rotate()
    assert Request(one, rotated) == ADA
    heal(ring)
    assert Request(kv, staying) == ADA | {"a": None, "b": 2, "both": 2}
    for key in leaving, rotated:
        assert Request(kv, key) == {}
        assert "user" not in repr(kv.bucket("sessions")[key])


def test_logouts_and_removals_outlive_a_later_concurrent_write(ring: Ring) -> None:
    kv = ring.client()
    revoked, popped = Request(kv).save(**ADA), Request(kv).save(**ADA)
    one, other = split(ring)
    Request(one, revoked, lifetime=2).logout()
    request = Request(one, popped, lifetime=2)
    del request["user"]
    request.save()
    for key in revoked, popped:
        Request(other, key, lifetime=1000).save(b=2)
    heal(ring)
    ring.advance(110)
    assert (Request(kv, revoked), Request(kv, popped)) == ({}, {"b": 2})


def test_a_logout_covers_a_session_created_across_a_partition(ring: Ring) -> None:
    one, other = split(ring)
    key = Request(other).save(**ADA)
    Request(one, key).logout()
    heal(ring)
    assert Request(other, key) == {}


def test_racing_requests_keep_every_field(ring: Ring) -> None:
    key = Request(ring.client()).save(**ADA)
    ring.run(*(lambda kv, name=name: Request(kv, key).save(**{name: 1}) for name in "abcdefgh"))
    assert Request(ring.client(), key) == ADA | dict.fromkeys("abcdefgh", 1)


@pytest.mark.parametrize("attempts", [2, 10])
def test_racing_saves_of_a_large_session_add_siblings_only_as_a_last_resort(
    ring: Ring, attempts: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This is how a session is saved if the node rejects the edit."""

    def rejected(*_: Any) -> None:
        raise EditRejected

    monkeypatch.setattr(sessions, "write_fields", rejected)
    monkeypatch.setattr(sessions, "SAVE_ATTEMPTS", attempts)
    kv, large = ring.client(), {"draft": "x" * LARGE_BYTES}
    siblings = []
    for key in [Request(kv).save(**large) for _ in range(8)]:
        ring.run(*(lambda kv, key=key, x=x: Request(kv, key).save(**{x: 1}) for x in "abcdef"))
        assert Request(kv, key) == large | dict.fromkeys("abcdef", 1)
        siblings.append(len(kv.bucket("sessions")[key][WRAPPER]))
    assert (max(siblings) > 1) == (attempts == 2)


def test_rotations_during_an_outage_are_verified_afterwards(ring: Ring) -> None:
    key = Request(ring.client()).save(**ADA)
    kv, _ = split(ring)
    for _ in range(UNVERIFIED_MAX + 1):
        key = Request(kv, key).rotate()

    def unverified() -> int:
        request = Request(kv, key)
        assert request == ADA
        return len(request.stored.run(read(kv.bucket("sessions")._calls, key)).record.unverified)

    assert unverified() == UNVERIFIED_MAX
    heal(ring)
    ring.advance(5)
    assert unverified() == 0


@pytest.mark.parametrize("logout_first", [False, True])
def test_a_logout_wins_over_a_concurrent_rotation(logout_first: bool) -> None:
    kv = FakeClient()
    key = Request(kv).save(**ADA)
    leaving, rotating = Request(kv, key), Request(kv, key)
    if logout_first:
        leaving.logout()
    rotated = rotating.rotate()
    if not logout_first:
        leaving.logout()
    assert Request(kv, rotated) == {}


def test_a_double_login_succeeds_and_the_old_id_cannot_end_it() -> None:
    kv = FakeClient()
    key = Request(kv).save(**ADA)
    keys = [request.rotate() for request in (Request(kv, key), Request(kv, key))]
    Request(kv, key).logout()
    assert [Request(kv, each) for each in (key, *keys)] == [{}, ADA, ADA]


def test_a_logout_with_the_old_id_wins_until_the_rotating_request_has_saved(ring: Ring) -> None:
    kv = ring.client()
    key = Request(kv).save(**ADA)
    slow, other = Request(kv, key), Request(kv, key)
    slow.stored.run(slow.stored.rotate(slow))  # as Django's cycle_key() does, inside the view
    rotated = slow.stored.key
    Request(kv, key).logout()
    other.rotate()
    slow.save(a=1)
    assert (slow.cookie, other.cookie, Request(kv, rotated)) == (Cookie.KEEP, Cookie.KEEP, {})


def test_a_session_of_another_serializer_is_anonymous_and_can_log_in(
    caplog: pytest.LogCaptureFixture,
) -> None:
    kv = FakeClient()
    foreign = WebSession(kv.bucket("sessions"), None, marshal, lambda _: 100)
    foreign.run(foreign.create(ADA))
    request = Request(kv, foreign.key)
    assert request == {}
    assert "cannot be deserialized" in caplog.text
    assert request.save(**ADA) != foreign.key


def test_removing_the_last_field_keeps_a_concurrent_change() -> None:
    kv = FakeClient()
    key = Request(kv).save(flash="hello")
    page, login = Request(kv, key), Request(kv, key)
    del page["flash"]
    page.save()
    login.save(**ADA)
    assert (page.cookie, login.cookie, Request(kv, key)) == (Cookie.DELETE, Cookie.SET, ADA)


def test_sessions_and_markers_expire() -> None:
    kv = FakeClient()
    plain, popped, revoked = (Request(kv).save(**ADA, a=1) for _ in range(3))
    slow, popping = Request(kv, plain), Request(kv, popped)
    del popping["a"]
    popping.save()
    Request(kv, revoked).logout()
    kv.advance(101)
    slow.save(b=2)
    assert (slow.cookie, Request(kv, plain), Request(kv, popped)) == (Cookie.KEEP, {}, {})
    kv.advance(GRACE_MS / 1000 - 2)
    assert {entry.key for entry in kv.bucket("sessions").scan()} == {popped, revoked}
    kv.advance(2)
    assert list(kv.bucket("sessions").scan()) == []


def test_legacy_sessions_keep_types_that_json_lacks() -> None:
    kv, key = FakeClient(), "k" * 32
    kv.bucket("sessions")[key] = {"total": Decimal("1.5"), "cart": {7: 1}}
    request = Request(kv, key)
    assert not request.stored.is_dirty(request)
    request["cart"][8] = 2
    request.save(**ADA)
    assert Request(kv, key) == ADA | {"total": Decimal("1.5"), "cart": {7: 1, 8: 2}}


def test_sessions_of_the_wsgi_example_load() -> None:
    kv, browser = FakeClient(), websessions.Browser()
    for path in "/set/user/ada", "/set/a/1", "/drop/a":
        browser.get(websessions.Sessions(websessions.shop, kv), path)
    (entry,) = kv.bucket("sessions").scan()
    assert Request(kv, entry.key) == ADA


def test_pickled_values_are_not_loaded() -> None:
    kv = FakeClient(codec="pickle")
    kv.bucket("sessions", codec="pickle")["k" * 32] = ADA
    assert Request(kv, "k" * 32) == {}


def test_a_failed_save_keeps_the_session() -> None:
    kv = FakeClient()
    key = Request(kv).save(**ADA)
    for value, error in (object(), TypeError), ("x" * (4 << 20), dynamo.ValueTooLarge):
        request = Request(kv, key)
        request["value"] = value
        with pytest.raises(error):
            request.rotate()
    assert Request(kv, key) == ADA
