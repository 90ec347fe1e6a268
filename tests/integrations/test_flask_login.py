"""Logins through Flask-Login, which never asks for a new session id."""

from contextvars import Context

import flask_login
import pytest
from flask import Flask, session

from dynamo.integrations.flask import DynamoSessionInterface
from dynamo.testing import FakeClient
from tests.support.web_sessions import Request

pytestmark = pytest.mark.filterwarnings("ignore:datetime.datetime.utcnow:DeprecationWarning")


class User(flask_login.UserMixin):
    def __init__(self, name):
        self.id = name


ACTIONS = {
    "show": lambda: None,
    "shop": lambda: session.update(cart="tea"),
    "shop-more": lambda: session.update(cart="jam"),
    "ada": lambda: flask_login.login_user(User("ada")),
    "bob": lambda: flask_login.login_user(User("bob")),
    "remember": lambda: flask_login.login_user(User("ada"), remember=True),
    "stale": lambda: flask_login.login_user(User("ada"), fresh=False),
    "confirm": flask_login.confirm_login,
    "logout": flask_login.logout_user,
    "clear": lambda: session.clear(),
}


class Browser:
    def __init__(self, app, session_id=None):
        self.app, self.client = app, app.test_client()
        if session_id:
            self.client.set_cookie("session", session_id)

    @property
    def id(self):
        return self.client.get_cookie("session").value

    def visit(self, *actions):
        """Send a request for each action, and return the user and the cart after the last."""
        return [tuple(self.client.get(f"/{action}").json) for action in actions][-1]

    def visit_during(self, action, other_action):
        """Send a slow request, whose response arrives after that of another. Return its headers."""
        self.app.config["MEANWHILE"] = lambda: Context().run(self.visit, other_action)
        return Browser(self.app, self.id).client.get(f"/{action}").headers


@pytest.fixture(params=[False, True], ids=["temporary", "permanent"])
def app(request):
    app = Flask(__name__)
    app.config.update(SECRET_KEY="test", TESTING=True, SESSION_PERMANENT=request.param)
    app.session_interface = DynamoSessionInterface(FakeClient())
    flask_login.LoginManager(app).user_loader(User)

    @app.get("/<action>")
    def view(action):
        app.config.pop("MEANWHILE", lambda: None)()
        ACTIONS[action]()
        return [flask_login.current_user.get_id(), session.get("cart")]

    return app


@pytest.mark.parametrize(
    ("before", "login"),
    [("show", "ada"), ("show", "remember"), ("bob", "ada"), ("stale", "confirm"), ("stale", "ada")],
)
def test_a_login_moves_the_session_to_a_new_id(app, before, login):
    browser = Browser(app)
    browser.visit("shop", before)
    old_id = browser.id
    assert browser.visit(login, "show") == ("ada", "tea")
    assert browser.id != old_id
    assert Browser(app, old_id).visit("show") == (None, None)


def test_a_login_from_the_remember_cookie_does_not_use_a_planted_id(app):
    browser, other = Browser(app), Browser(app)
    browser.visit("remember")
    other.visit("shop")
    browser.client.set_cookie("session", other.id)
    assert browser.visit("show", "show") == ("ada", "tea")
    assert other.visit("show") == (None, None)


def test_a_login_after_a_logout_gets_a_new_id(app):
    browser = Browser(app)
    assert browser.visit("shop", "remember", "logout", "show") == (None, "tea")
    old_id = browser.id
    assert browser.visit("ada", "show") == ("ada", "tea")
    assert browser.id != old_id


def test_the_id_stays_while_the_same_user_is_logged_in(app):
    browser = Browser(app)
    browser.visit("ada")
    old_id = browser.id
    assert browser.visit("shop", "ada", "confirm", "show") == ("ada", "tea")
    assert browser.id == old_id


@pytest.mark.parametrize("action", ["show", "shop-more"])
def test_a_slow_request_under_the_old_id_does_not_undo_a_login(app, action):
    browser = Browser(app)
    browser.visit("shop", "show")
    assert "Set-Cookie" not in browser.visit_during(action, "ada")
    assert browser.visit("show") == ("ada", "tea")


@pytest.mark.parametrize("logout", ["logout", "clear"])
@pytest.mark.parametrize("other_action", ["shop", "confirm", "bob"])
def test_a_logout_wins_over_a_request_that_was_saved_meanwhile(app, logout, other_action):
    browser = Browser(app)
    browser.visit("stale")
    browser.visit_during(logout, other_action)
    assert browser.visit("show")[0] is None


@pytest.mark.parametrize("user", ["ada", 0])
@pytest.mark.parametrize("field", ["_user_id", "tf_user_id"])
def test_the_logins_of_starlette_login_and_flask_security_change_the_id(field, user):
    kv = FakeClient()
    old_id = Request(kv).save(cart="tea")
    new_id = Request(kv, old_id).save(**{field: user})
    assert (Request(kv, old_id), Request(kv, new_id)) == ({}, {"cart": "tea", field: user})
