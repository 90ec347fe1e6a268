"""Runs the programs in `programs/`. Their Redis settings are the examples of the manual.

The web applications have the same routes, which return the session as JSON: /login?user=NAME,
/add (increments `count`), /show (changes nothing) and /logout.
"""

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import cache
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from dynamo.frontends.asgi.serving import LOOPBACK
from tests.support.docs.pages import DOCS, blocks
from tests.support.plugins.ports import free_ports
from tests.support.waiting import until

PROGRAMS = Path(__file__).with_name("programs")
SETTINGS_MARK = "SETTINGS FROM THE MANUAL"
NPM_PACKAGES = "@keyv/redis connect-redis express express-session ioredis keyv redis"


@cache
def _succeeds(*command: str) -> bool:
    is_installed = shutil.which(command[0]) is not None
    return is_installed and subprocess.run(command, capture_output=True).returncode == 0


def example(language: str, port: int) -> str:
    """Return the Redis page's only example in a language, with another port and no token."""
    page = (DOCS / "developing/redis.md").read_text("utf-8")
    (text,) = (block.text for block in blocks(page) if block.language == language)
    assert ":6379" in text
    return text.replace(":6379", f":{port}").replace("?auth=${DYNAMO_TOKEN}", "")


def _copy_with(settings: str, name: str, directory: Path) -> Path:
    lines = (PROGRAMS / name).read_text().splitlines(keepends=True)
    copy = directory / name
    copy.write_text("".join(settings if SETTINGS_MARK in line else line for line in lines))
    return copy


def php(directory: Path, port: int, *settings: str) -> list[Any]:
    """Return the command that runs PHP. `settings` are further lines of php.ini."""
    if not _succeeds("php", "--ri", "redis"):
        pytest.skip("needs PHP with the phpredis extension")
    (directory / "php.ini").write_text("\n".join([example("ini", port), *settings, ""]))
    return ["php", "-c", directory / "php.ini"]


def django(directory: Path, *settings: str) -> list[Any]:
    """Return the command that runs the Django site. `settings` are lines of settings.py."""
    pytest.importorskip("django", reason="needs the django extra")
    return [sys.executable, _copy_with("\n".join([*settings, ""]), "django_site.py", directory)]


def node(name: str, directory: Path, port: int) -> list[Any]:
    """Return the command that runs a Node.js program."""
    modules = Path(os.environ.get("NODE_PATH", "node_modules")).resolve()
    if not shutil.which("node") or not all((modules / x).is_dir() for x in NPM_PACKAGES.split()):
        pytest.skip(f"needs Node.js, and a NODE_PATH directory with {NPM_PACKAGES}")
    with suppress(FileExistsError):
        (directory / "node_modules").symlink_to(modules)  # `import` ignores NODE_PATH
    return ["node", _copy_with(example("js", port), name, directory)]


def rails(directory: Path, port: int) -> list[Any]:
    """Return the command that runs Ruby with the Rails application loaded."""
    libraries = ("-rrails", "-raction_controller", "-rredis", "-rwebrick")
    if not _succeeds("ruby", *libraries, "-e", ""):
        pytest.skip("needs Ruby with the gems railties, actionpack, redis and webrick")
    return ["ruby", "-r", _copy_with(example("ruby", port), "application.rb", directory)]


def rails_raises_errors(directory: Path) -> bool:
    """Before version 7, Rails also catches the exceptions of its error handler."""
    return int(run(*rails(directory, 0), "-e", "print Rails::VERSION::MAJOR")) >= 7


def run(*command: Any, **options: Any) -> str:
    """Run a program that must succeed, and return its output."""
    result = subprocess.run([*map(str, command)], capture_output=True, text=True, **options)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@contextmanager
def web_application(name: str, directory: Path, redis_port: int, *settings: str) -> Iterator[int]:
    """Serve "php", "django", "express" or "rails", and yield its port. It logs to NAME.log."""
    (port,) = free_ports(1)
    if name == "php":
        address = f"{LOOPBACK}:{port}"
        command = [*php(directory, redis_port, *settings), "-S", address, PROGRAMS / "index.php"]
    elif name == "django":
        command = [*django(directory, *settings), str(port)]
    elif name == "express":
        command = [*node("express.mjs", directory, redis_port), str(port)]
    else:
        command = [*rails(directory, redis_port), "-e", f"serve({port})"]
    env = os.environ | {"SECRET": "test", "PHP_CLI_SERVER_WORKERS": "4"}
    log = directory / f"{name}.log"
    with (
        log.open("w") as output,
        subprocess.Popen(
            command, cwd=directory, env=env, stdout=output, stderr=output, process_group=0
        ) as process,
    ):

        def is_listening() -> bool:
            assert process.poll() is None, log.read_text()
            with socket.socket() as probe:
                return probe.connect_ex((LOOPBACK, port)) == 0

        try:
            until(is_listening)
            yield port
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)


class Browser:
    """Call it with a path. It returns the session, or the status of a failed request."""

    def __init__(self, port: int, cookie: str = "") -> None:
        self.port, self.cookie = port, cookie

    def __call__(self, path: str) -> dict[str, Any] | int:
        with closing(HTTPConnection(LOOPBACK, self.port, timeout=60)) as connection:
            connection.request("GET", path, headers={"Cookie": self.cookie})
            response = connection.getresponse()
            body = response.read()
        self.cookie = response.headers.get("Set-Cookie", self.cookie).partition(";")[0]
        return json.loads(body) if response.status == 200 else response.status

    def copy(self) -> Browser:
        """Return a browser that keeps the present cookie, whatever this one receives."""
        return Browser(self.port, self.cookie)
