"""A question appears on a terminal, or is not asked."""

from __future__ import annotations

import fcntl
import os
import select
import subprocess
import sys
import termios
from pathlib import Path

import pytest

import dynamo
from dynamo.cli.common.exits import OK, REFUSED

pytestmark = [pytest.mark.net, pytest.mark.thorough]

DYNAMO = f"{sys.executable} -m dynamo"
WITH_LOG = (
    "import subprocess, sys; log = open('log', 'w'); "
    "sys.exit(subprocess.call(sys.argv[1:], stdout=log, stderr=log))"
)


@pytest.fixture(scope="module")
def local():
    with dynamo.local(nodes=1, partitions=4) as ring, ring.client(timeout=10) as kv:
        kv.put("k", 1)
        yield ring


@pytest.fixture(autouse=True)
def directory(local, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DYNAMO_URL", local.url)
    Path("out").write_text("notes")


def at_terminal(script: str, typed: str, is_controlling: bool = True) -> tuple[int, str]:
    """Run a shell script, and return its exit code and what the terminal shows."""

    def take_terminal() -> None:
        if is_controlling:
            fcntl.ioctl(0, termios.TIOCSCTTY, 0)

    user, device = os.openpty()
    try:
        os.write(user, f"{typed}\n".encode())
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), device)
        # Bash would make the device its controlling terminal.
        shell = ["bash", "-o", "pipefail", "-c", script]
        command = shell if is_controlling else [sys.executable, "-c", WITH_LOG, *script.split()]
        code = subprocess.call(
            command, **streams, start_new_session=True, preexec_fn=take_terminal, timeout=60
        )
        shown = b""
        while select.select([user], [], [], 0.1)[0]:
            shown += os.read(user, 4096)
        return code, shown.decode()
    finally:
        os.close(user)
        os.close(device)


@pytest.mark.parametrize("redirection", ["", "> log 2>&1", "2>&1 | tee log"])
@pytest.mark.parametrize(("typed", "code"), [("no", REFUSED), ("yes", OK)])
def test_the_terminal_shows_the_risk_and_the_question(redirection, typed, code):
    status, shown = at_terminal(f"{DYNAMO} export out {redirection}", typed)
    assert (status, Path("out").read_text() == "notes") == (code, code == REFUSED)
    assert "this replaces out" in shown
    assert "To continue, type yes" in shown


@pytest.mark.parametrize(
    ("script", "is_controlling"),
    [("{}", False), ("set -m; {} > log 2>&1 & wait $!", True)],
)
def test_without_a_terminal_to_ask_on_a_command_acts_as_in_a_script(script, is_controlling):
    for line, code, text in (
        ("export out", REFUSED, "--allow-overwrite"),
        ("bucket clear default", REFUSED, "Add --yes"),
    ):
        status, shown = at_terminal(script.format(f"{DYNAMO} {line}"), "no", is_controlling)
        log = Path("log").read_text()
        assert (status, text in log, "To continue" in log + shown) == (code, True, False)
