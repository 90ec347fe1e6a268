"""The Django system check, through `manage.py check`."""

import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

import dynamo
from tests.support import ROOT

pytestmark = [pytest.mark.net, pytest.mark.thorough]

STAGING = "dynamo://127.0.0.1:1/staging"
SETTINGS = """
SECRET_KEY = "test"
INSTALLED_APPS = ["django.contrib.sessions", "dynamo.integrations.django"]
SESSION_ENGINE = "dynamo.integrations.django.sessions"
MIDDLEWARE = ["django.contrib.sessions.middleware.SessionMiddleware"]
"""
SENTRY = """
import sys
sys.path.append({path!r})
import sentry_sdk
from sentry_sdk.integrations.django import DjangoIntegration
integrations = [DjangoIntegration(cache_spans={spans})]
sentry_sdk.init(integrations=integrations, auto_enabling_integrations=False)
cache = dict(BACKEND="dynamo.integrations.django.cache.DynamoCache", OPTIONS=dict(timeout=10))
CACHES = {{alias: cache | dict(LOCATION=at) for alias, at in {locations!r}.items()}}
"""
USE_CACHES = """
import django
from django.core.cache import caches
from django.core.management import call_command
django.setup()
call_command("check")
for cache in caches.all():
    cache.set("a", 1)
    assert cache.get("a") == 1
"""
MANAGE = "from django.core.management import execute_from_command_line; execute_from_command_line()"


def run(directory, settings, *arguments, url="", fails=False):
    (directory / "settings.py").write_text(SETTINGS + settings)
    (directory / "manage.py").write_text(MANAGE)
    (directory / "engine.py").write_text("from dynamo.integrations.django.sessions import *")
    env = {"DJANGO_SETTINGS_MODULE": "settings", "PYTHONPATH": str(ROOT), "DYNAMO_URL": url}
    command = [sys.executable, "-W", "error", *arguments]
    done = subprocess.run(
        command, cwd=directory, env=os.environ | env, capture_output=True, text=True
    )
    assert bool(done.returncode) == fails, done.stderr
    return done.stderr


@pytest.mark.parametrize(
    ("settings", "url", "fails"),
    [
        (f"DYNAMO_URL = '{STAGING}?timeout=2s'", "", True),
        ("", STAGING, True),
        ("SESSION_ENGINE = 'engine'", STAGING, True),
        ("SESSION_KEY_PREFIX = 'blog:'", "", True),
        ("DYNAMO_SESSION_BUCKET = None", STAGING, True),
        (f"DYNAMO_SESSION_BUCKET = None; DYNAMO_URL = '{STAGING}'", "", False),
        ("DYNAMO_SESSION_BUCKET = 'sessions'", STAGING, False),
        ("DYNAMO_SESSION_OPTIONS = {'bucket': 'logins'}", STAGING, False),
        ("SESSION_ENGINE = 'django.contrib.sessions.backends.db'", STAGING, False),
        ("DYNAMO_URL = 'dynamo://127.0.0.1:1'", STAGING, False),
        ("DYNAMO_URL = 'dynamo://127.0.0.1:1/sessions'", "", False),
        ("DYNAMO_URL = './data/staging'", "", False),
        ("", "", False),
    ],
)
def test_an_ignored_bucket_is_an_error(tmp_path, settings, url, fails):
    output = run(tmp_path, settings, "manage.py", "check", url=url, fails=fails)
    assert output.count("dynamo.E001") == fails
    assert ("DYNAMO_SESSION_BUCKET='sessions'" in output) == fails


@pytest.mark.parametrize(
    ("engine", "alias", "has_app", "warns"),
    [
        ("django.contrib.sessions.backends.cache", "lenient", True, True),
        ("django.contrib.sessions.backends.cached_db", "lenient", True, True),
        ("django.contrib.sessions.backends.cache", "lenient", False, True),
        ("django.contrib.sessions.backends.cache", "default", True, False),
        ("dynamo.integrations.django.sessions", "lenient", True, False),
    ],
)
def test_sessions_in_a_cache_that_ignores_errors(tmp_path, engine, alias, has_app, warns):
    cache = {"BACKEND": "dynamo.integrations.django.cache.DynamoCache"}
    caches = {"default": cache, "lenient": cache | {"OPTIONS": {"IGNORE_EXCEPTIONS": True}}}
    settings = f"CACHES = {caches}; SESSION_ENGINE = {engine!r}; SESSION_CACHE_ALIAS = {alias!r}"
    settings += "" if has_app else "; INSTALLED_APPS = []"
    assert run(tmp_path, settings, "manage.py", "check").count("dynamo.W002") == warns


@pytest.mark.parametrize("settings", ["", "INSTALLED_APPS = []"])
@pytest.mark.parametrize(
    "program",
    [
        "from django.core.wsgi import get_wsgi_application; get_wsgi_application()",
        "from django.core.asgi import get_asgi_application; get_asgi_application()",
        "import engine; engine.SessionStore().create()",
    ],
)
def test_a_server_does_not_start_with_an_ignored_bucket(tmp_path, settings, program):
    output = run(tmp_path, settings, "-c", program, url=STAGING, fails=True)
    assert "DYNAMO_SESSION_BUCKET='sessions'" in output


@pytest.mark.heavy
def test_every_form_of_location_works_under_sentry(tmp_path):
    if (sentry := find_spec("sentry_sdk")) is None:
        pytest.skip("needs the test-thorough extra")
    with dynamo.local(nodes=1, partitions=4, durability="memory", auth=False) as ring:
        seeds = f"{ring.url},localhost:{ring.url.rpartition(':')[2]}"
        unparsable = {"seeds": f"{seeds}/pages", "urls": f"{ring.url};{ring.url}"}
        locations = {"default": "", "one": ring.url, "list": [seeds], **unparsable}
        for spans in True, False:
            path = str(Path(sentry.origin).parents[1])
            settings = SENTRY.format(path=path, spans=spans, locations=locations)
            output = run(tmp_path, settings, "-W", "ignore", "-c", USE_CACHES, url=seeds)
            assert output.count("dynamo.W003") == spans * len(unparsable)
