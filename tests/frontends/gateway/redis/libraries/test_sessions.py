"""What PHP, Express and Rails do with their sessions when commands fail, and the Rails cache."""

import json

import pytest

from tests.frontends.gateway.redis.libraries.applications import (
    PROGRAMS,
    Browser,
    php,
    rails,
    rails_raises_errors,
    run,
    web_application,
)

pytestmark = [pytest.mark.slow, pytest.mark.net, pytest.mark.timeout(600)]

SESSION = {"user": "ada", "count": 0}
READS, WRITES, DELETES = ("GET", "EXISTS"), ("SET", "SETEX"), ("DEL", "UNLINK")


def logged_in(port):
    browser = Browser(port)
    assert browser("/login?user=ada") == SESSION
    return browser


def while_failing(proxy, commands, code, browser, path):
    proxy.errors = dict.fromkeys(commands, code)
    try:
        return browser(path)
    finally:
        proxy.errors = {}


@pytest.mark.parametrize("name", ["php", "express", "rails"])
def test_a_failed_command_fails_the_request_and_keeps_the_session(name, proxy, tmp_path):
    if name == "rails" and not rails_raises_errors(tmp_path):
        pytest.skip("needs Rails 7 or later")
    with web_application(name, tmp_path, proxy.port) as port:
        browser = logged_in(port)
        for commands, path in [(READS, "/add"), (DELETES, "/logout")]:
            assert while_failing(proxy, commands, "UNAVAILABLE", browser, path) == 500
            assert browser("/show") == SESSION
        proxy.failures.clear()
        response = while_failing(proxy, WRITES, "MAYBEAPPLIED", browser, "/add")
        # Express saves the session after it has sent the response's headers.
        assert response == (SESSION | {"count": 1} if name == "express" else 500)
        assert browser("/show") == SESSION | {"count": 1}
        assert proxy.failures.total() == 1
    assert "MAYBEAPPLIED" in (tmp_path / f"{name}.log").read_text()


@pytest.mark.parametrize("name", ["php", "express", "rails"])
def test_a_session_expires_and_a_logout_ends_it(name, port, redis, tmp_path):
    assert redis("SELECT", int(name == "rails")) == "OK"
    with web_application(name, tmp_path, port) as web_port:
        browser = logged_in(web_port)
        (key,) = redis("KEYS", "*")
        assert redis("TTL", key) > 1000
        assert redis("EXPIRE", key, 1000) == 1
        assert browser("/show") == SESSION
        assert redis("TTL", key) > 1000
        assert browser.copy()("/logout") == browser("/show") == {}


def test_with_strict_mode_a_failed_read_logs_a_php_user_out(proxy, tmp_path):
    with web_application("php", tmp_path, proxy.port, "session.use_strict_mode = 1") as port:
        browser = logged_in(port)
        assert browser("/show") == SESSION
        assert while_failing(proxy, READS, "UNAVAILABLE", browser, "/show") == 500
        assert browser("/show") == {}


@pytest.mark.parametrize("gateway", ["port", "nx_port"])
def test_php_session_locking_throws(gateway, request, tmp_path):
    command = php(tmp_path, request.getfixturevalue(gateway), "redis.session.locking_enabled = 1")
    code = """
        try { @session_start(); @session_write_close(); }
        catch (RedisException $error) { echo $error->getMessage(); }
    """
    refused = "SET NX is not a lock" if gateway == "port" else "EVAL is not supported"
    assert refused in run(*command, "-r", code)


def test_php_sessions_use_tls_and_a_token(secure, tmp_path):
    path = f'session.save_path = "tls://127.0.0.1:{secure.port}?auth={secure.token}"'
    trust = f"openssl.cafile = {secure.certificate}"
    with web_application("php", tmp_path, secure.port, path, trust) as port:
        assert logged_in(port)("/show") == SESSION
    wrong = path.replace(secure.token, "wrong")
    with web_application("php", tmp_path, secure.port, wrong, trust) as port:
        assert Browser(port)("/login?user=ada") == 500


def test_phpredis_runs_commands_and_throws_for_refused_ones(port, tmp_path):
    results = json.loads(run(*php(tmp_path, port), PROGRAMS / "client.php", port))
    assert results == {
        "pipeline": [True, 2, ["2", False]],
        "scan": ["n"],
        "multi": [1, True],
        "putMany": [True, True],
        "invalid": "UNSUPPORTED",
        "unknown": "UNSUPPORTED",
        "oversized": "UNSUPPORTED",
        "transfer": "UNSUPPORTED",
        "nx": "UNSUPPORTED",
        "eval": "UNSUPPORTED",
        "hash": "UNSUPPORTED",
        "afterwards": ["2", False],
    }


def test_each_call_of_the_rails_cache_works_except_unless_exist(port, tmp_path):
    assert json.loads(run(*rails(tmp_path, port), PROGRAMS / "cache.rb")) == {
        "clear": None,
        "write": {"x": 1},
        "compressed": 100_000,
        "fetch": [0, 0],
        "exist": [True, False],
        "write_multi": {"c": 1, "d": 2},
        "fetch_multi": 3,
        "increment": [5, 4],
        "raw": "4",
        "expiry": True,
        "delete": False,
        "delete_multi": 2,
        "delete_matched": {},
        "unless_exist": "UNSUPPORTED" if rails_raises_errors(tmp_path) else False,
    }


def test_with_nx_allowed_the_rails_cache_writes_a_key_unless_it_exists(nx_port, tmp_path):
    code = 'print [1, 2].map { Rails.cache.write("k", _1, unless_exist: true) }'
    assert run(*rails(tmp_path, nx_port), "-e", code) == "[true, false]"


def test_rails_does_not_repeat_an_increment_with_an_unknown_outcome(proxy, tmp_path):
    proxy.errors["INCRBY"] = "MAYBEAPPLIED"
    code = '$stderr = $stdout; begin; Rails.cache.increment("n"); rescue => error; p error; end'
    assert "MAYBEAPPLIED" in run(*rails(tmp_path, proxy.port), "-e", code)
    assert proxy.failures == {"INCRBY": 1}
