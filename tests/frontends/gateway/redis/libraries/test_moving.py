"""Applications move from a real Redis to the listener, with the commands of the manual's page.

Only the ports in the page's commands and settings are changed.
"""

import os
import signal
import subprocess
from contextlib import contextmanager, suppress

import pytest

import dynamo
from tests.frontends.gateway.redis.libraries.applications import Browser, web_application
from tests.support.docs.pages import DOCS, blocks, shell_environment
from tests.support.plugins.ports import free_ports
from tests.support.servers.redis_client import RedisClient
from tests.support.servers.redis_server import redis_server

pytest.importorskip("redis", reason="needs the redis extra")
pytestmark = [pytest.mark.slow, pytest.mark.net, pytest.mark.timeout(600)]

PAGE = (DOCS / "operating/import.md").read_text("utf-8")
STEPS = PAGE.partition("\n## Moving from Redis\n")[2].partition("\n### ")[0]


def examples(language, ports):
    text = STEPS
    for shown, port in ports.items():
        assert shown in text
        text = text.replace(f" {shown} ", f" {port} ").replace(f":{shown}", f":{port}")
    return [block.text for block in blocks(text) if block.language == language]


@contextmanager
def terminal(url, directory):
    """Yield a function that runs commands. Their background jobs end with the block."""
    env, groups = shell_environment(directory / "bin", None) | {"DYNAMO_URL": url}, []
    log = directory / "terminal.log"

    def run(commands):
        with log.open("a") as output:
            options = {"env": env, "stdout": output, "stderr": output, "process_group": 0}
            with subprocess.Popen(["bash", "-exc", commands], **options) as shell:
                groups.append(shell.pid)
        assert shell.returncode == 0, log.read_text()

    try:
        yield run
    finally:
        for group in groups[:1]:  # the gateway's
            with suppress(ProcessLookupError):
                os.killpg(group, signal.SIGKILL)


def logged_in(port, user):
    browser = Browser(port)
    assert browser(f"/login?user={user}") == {"user": user, "count": 0}
    return browser


@pytest.mark.parametrize(("name", "language"), [("django", "python"), ("php", "ini")])
def test_users_stay_logged_in_and_logouts_stay_in_effect(name, language, tmp_path):
    http_port, new_port = free_ports(2)
    with (
        dynamo.local(nodes=3, durability="memory", partitions=8, auth=False) as ring,
        terminal(f"{ring.url}?timeout=10s", tmp_path) as run,
    ):
        with redis_server() as old_port, RedisClient(old_port) as redis:
            ports = {"6379": old_port, "6380": new_port, "8098": http_port}
            start_gateway, rehearse, clear, import_keys = examples("sh", ports)
            (old_settings,) = examples(language, {"6380": old_port})
            with web_application(name, tmp_path, old_port, old_settings) as port:
                ada, bob = logged_in(port, "ada"), logged_in(port, "bob")
                run(start_gateway)
                run(rehearse)
                run(clear)
                assert ada("/add") == {"user": "ada", "count": 1}
                assert bob.copy()("/logout") == {}
                eve = logged_in(port, "eve")
            run(import_keys)
            with ring.client(timeout=10) as kv:
                assert kv.bucket("redis0").properties().conflicts == "newest"
            ends = {key: redis("EXPIRETIME", key) for key in redis("KEYS", "*")}
        with RedisClient(new_port) as gateway:
            copied = {key: gateway("EXPIRETIME", key) for key in gateway("KEYS", "*")}
        assert len(ends) == 2
        assert copied == pytest.approx(ends, abs=5)
        with web_application(name, tmp_path, new_port, *examples(language, ports)) as port:
            ada.port = bob.port = eve.port = port
            assert ada("/add") == {"user": "ada", "count": 2}
            assert eve("/show") == {"user": "eve", "count": 0}
            assert bob("/show") == {}
            assert eve.copy()("/logout") == eve("/show") == {}
            assert logged_in(port, "joe")("/add") == {"user": "joe", "count": 1}
