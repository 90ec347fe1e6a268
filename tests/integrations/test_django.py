"""Django's authentication and expiry with dynamo sessions.

Django's settings are global, so the checks run in a separate process.
"""

import asyncio
import subprocess
import sys
import threading
from datetime import timedelta

import pytest

from dynamo import ConnectionFailed
from dynamo.sim import Ring
from dynamo.testing import FakeClient
from tests.support import ROOT

pytestmark = pytest.mark.thorough


def test_django_sessions() -> None:
    subprocess.run([sys.executable, "-W", "error", "-m", __name__], cwd=ROOT, check=True)


def check_authentication(kv: FakeClient) -> None:
    from django.contrib import auth
    from django.http import HttpRequest

    def request(key: str | None) -> HttpRequest:
        made = HttpRequest()
        made.session = SessionStore(key)
        return made

    user, login = auth.get_user_model().objects.create(username="ada"), request(None)
    login.session["cart"] = ["tea"]
    login.session.save()
    anonymous = login.session.session_key
    auth.login(login, user)
    login.session.save()
    key = login.session.session_key
    assert key in kv.bucket("logins")
    assert not login.session.exists(anonymous)

    slow, calls = request(key), len(kv.calls)
    assert (auth.get_user(slow), slow.session["cart"]) == (user, ["tea"])
    assert len(kv.calls) == calls + 1
    auth.logout(request(key))
    with pytest.raises(UpdateError):
        slow.session.save()
    asyncio.run(slow.session.acycle_key())
    assert auth.get_user(request(slow.session.session_key)).is_anonymous


def check_expiry(kv: FakeClient) -> None:
    session = SessionStore()
    session.create()
    key = session.session_key
    slow = SessionStore(key)
    slow[0] = "a"
    session.set_expiry(1000)
    session.save()
    slow.save()  # it must not restore the default expiry
    kv.advance(999)
    assert SessionStore(key)["0"] == "a"
    kv.advance(2)
    assert not session.exists(key)

    session.create()
    session.set_expiry(timedelta(seconds=-1))
    session.save()
    assert not session.exists(session.session_key)


def check_options() -> None:
    with Ring(nodes=1) as ring:
        with override_settings(DYNAMO_URL=ring.client(), DYNAMO_SESSION_OPTIONS={"timeout": 5}):
            ring.kill("n1")
            began = ring.now
            for _ in range(3):
                with pytest.raises(ConnectionFailed):
                    SessionStore("a" * 40).load()
        assert 5 <= ring.now - began < 5.1


def check_async_methods_use_the_right_threads(kv: FakeClient) -> None:
    from django.contrib.auth.models import User

    cache, session, released = DynamoCache(kv, {}), SessionStore(), threading.Event()

    async def main() -> None:
        await cache.aset("users", User.objects.all())  # the query needs Django's connection
        busy = asyncio.ensure_future(sync_to_async(released.wait)(30))
        await asyncio.sleep(0)
        await cache.aset("count", 1)
        await session.acreate()
        assert (await cache.aincr("count"), await session.aload()) == (2, {})
        released.set()
        assert await busy

    with transaction.atomic():
        User.objects.create(username="uncommitted")
        async_to_sync(main)()
    assert "uncommitted" in [user.username for user in cache.get("users")]


if __name__ == "__main__":
    import django
    from asgiref.sync import async_to_sync, sync_to_async
    from django.conf import settings
    from django.contrib.sessions.backends.base import UpdateError
    from django.core.management import call_command
    from django.db import connections, transaction
    from django.test import override_settings

    from dynamo.integrations.django.cache import DynamoCache
    from dynamo.integrations.django.sessions import SessionStore

    settings.configure(
        SECRET_KEY="test",
        DYNAMO_URL=FakeClient(),
        DYNAMO_SESSION_BUCKET="logins",
        SESSION_COOKIE_AGE=100,
        INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    )
    django.setup()
    call_command("migrate", verbosity=0)
    check_authentication(settings.DYNAMO_URL)
    check_expiry(settings.DYNAMO_URL)
    check_options()
    check_async_methods_use_the_right_threads(settings.DYNAMO_URL)
    connections.close_all()
