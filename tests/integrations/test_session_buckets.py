"""A setting that appears to separate the sessions of two applications must not be ignored."""

import pytest

import dynamo
from dynamo.integrations.asgi import SessionMiddleware
from dynamo.integrations.flask import DynamoSessionInterface
from dynamo.testing import FakeClient
from tests.support.applications.web_apps import flask_app

URL = "dynamo://127.0.0.1:1"
BACKENDS = [DynamoSessionInterface, lambda *store, **more: SessionMiddleware(None, *store, **more)]


@pytest.mark.parametrize("backend", BACKENDS, ids=["flask", "asgi"])
def test_a_bucket_in_dynamo_url_requires_a_session_bucket(backend, monkeypatch):
    monkeypatch.setenv("DYNAMO_URL", f"{URL}/blog?timeout=1s")
    for arguments, options in [((), {}), (("",), {}), ((), {"bucket": None, "timeout": 1})]:
        with pytest.raises(dynamo.ConfigurationError, match="bucket='sessions'"):
            backend(*arguments, **options)
    backend(bucket="sessions")
    for store in URL, f"{URL}/logins", FakeClient():
        backend(store)
    for path in "", "/", "/sessions", "/default":
        monkeypatch.setenv("DYNAMO_URL", URL + path)
        backend()


def strict_app(store, **config):
    app = flask_app(store)
    app.config.update(config, TESTING=True)
    return app


@pytest.mark.filterwarnings("ignore:dynamo sessions ignore the setting SESSION_KEY_PREFIX")
def test_a_key_prefix_requires_a_bucket_and_the_advised_one_keeps_the_logins():
    kv = FakeClient()
    browser = strict_app(kv).test_client()
    browser.get("/set:user:ada")
    logged_in = {"user": "ada"}
    app, cookie = strict_app(kv, SESSION_KEY_PREFIX="blog:"), browser.get_cookie("session")
    browser = app.test_client()
    browser.set_cookie("session", cookie.value)
    for _ in range(2):
        with pytest.raises(dynamo.ConfigurationError, match="bucket='sessions'"):
            browser.get("/show")
    for interface, expected in [
        (DynamoSessionInterface(kv, bucket="sessions"), logged_in),
        (DynamoSessionInterface(kv.bucket("sessions")), logged_in),
        (DynamoSessionInterface(kv, bucket="blog-sessions"), {}),
    ]:
        app.session_interface = interface
        assert browser.get("/show").json == expected


@pytest.mark.parametrize(
    ("environment", "setting", "advice"),
    [("", URL, "DynamoSessionInterface"), (URL, f"{URL}/blog", "bucket='sessions'")],
)
def test_dynamo_url_in_flasks_configuration_is_not_ignored(
    environment, setting, advice, monkeypatch
):
    monkeypatch.setenv("DYNAMO_URL", environment)
    monkeypatch.setattr("dynamo.integrations.connections.DEFAULT_URL", URL)
    with pytest.raises(dynamo.ConfigurationError, match=advice):
        strict_app(None, DYNAMO_URL=setting).test_client().get("/show")
    assert strict_app(FakeClient(), DYNAMO_URL=setting).test_client().get("/show").json == {}
