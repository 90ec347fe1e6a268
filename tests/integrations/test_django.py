"""Django's authentication and expiry with dynamo sessions.

Django's settings are global, so the checks run in a separate process.
"""

import asyncio
import subprocess
import sys
from datetime import timedelta

import pytest

from dynamo.testing import FakeClient
from tests.support import ROOT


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


if __name__ == "__main__":
    import django
    from django.conf import settings
    from django.contrib.sessions.backends.base import UpdateError
    from django.core.management import call_command
    from django.db import connections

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
    connections.close_all()
