"""Logins, sudo and the shared connection, with stand-ins for `ssh`, `id` and `sudo`."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from dynamo.operations.hosts import ssh
from dynamo.operations.hosts.model import HostError, HostUnreachable
from tests.support.hosts.stand_in_pip import write_program

REAL_SSH = shutil.which("ssh")
PROGRAMS = {
    "ssh": """printf '%s\\n' "$*" >> calls
        case "$OLD_SSH $*" in yes*StdinNull*)
            echo "command-line: line 0: Bad configuration option: stdinnull" >&2; exit 255 ;;
        esac
        while [ "$1" = -o ]; do shift 2; done
        case $1 in *@*) ;; *) echo "Permission denied (publickey)." >&2; exit 255 ;; esac
        LOGIN=$1 exec "${LOGIN_SHELL:-sh}" -c "$2" """,
    "id": "case $LOGIN in root@*) echo 0 ;; *) echo 1000 ;; esac",
    "sudo": """[ "$1" = -k ] || { echo "sudo: interactive authentication is required" >&2; exit 1; }
        read -r password; [ "$password" = "open sesame" ] || exit 1
        shift 4; exec "$@" """,
}


@pytest.fixture(autouse=True)
def _programs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(ssh, "PRELUDE", "set -e\n")
    for name, text in PROGRAMS.items():
        write_program(tmp_path / name, f"#!/bin/sh\n{text}\n")


def test_all_commands_share_a_socket_in_a_private_directory():
    with closing(ssh.Connections(["root"], lambda login: None)) as hosts:
        hosts.to("db1").run("true")
        hosts.to("db1").run("true")
        (socket,) = {*re.findall('ControlPath="(.*?)"', Path("calls").read_text())}
        assert Path(socket).parent.stat().st_mode & 0o777 == 0o700
    assert not Path(socket).parent.exists()


def test_the_next_user_is_tried_if_a_login_is_denied():
    with closing(ssh.Connections(["", "root"], lambda login: None)) as hosts:
        assert hosts.to("db1").login == "root@db1"
    hosts = ssh.Connections([""], lambda login: None)
    with closing(hosts), pytest.raises(HostUnreachable, match="--user"):
        hosts.to("db1")


def test_the_password_is_asked_once_and_reaches_only_sudo():
    answers = ["open sesame"]
    with closing(ssh.Connections(["ops"], lambda login: answers.pop())) as hosts:
        for host in ("db1", "db2"):
            assert hosts.to(host).run("cat", lambda stream: stream.write(b"data")) == "data"
    assert "sesame" not in Path("calls").read_text()


@pytest.mark.parametrize("password", [None, "wrong"])
def test_a_failure_of_sudo_is_named(password):
    hosts = ssh.Connections(["ops"], lambda login: password)
    with closing(hosts), pytest.raises(HostError, match="sudo failed"):
        hosts.to("db1")


@pytest.mark.parametrize("shell", ["sh", "tcsh", "fish"])
def test_a_script_is_independent_of_the_login_shell(monkeypatch, shell):
    if not shutil.which(shell):
        pytest.skip(f"needs {shell}")
    monkeypatch.setenv("LOGIN_SHELL", shell)
    text = "it's!\n\\n \\\\ $HOME %s é"
    with closing(ssh.Connections(["ops"], lambda login: "open sesame")) as hosts:
        script = f"test ! -e absent\nprintf %s {shlex.quote(text)}; cat"
        assert hosts.to("db1").run(script, lambda stream: stream.write(b"!")) == f"{text}!"
    assert "\ntest !" not in Path("calls").read_text(), "tcsh rejects a line break in quotes"


def test_an_ssh_that_lacks_newer_options_is_used_without_them(monkeypatch):
    monkeypatch.setenv("OLD_SSH", "yes")
    with closing(ssh.Connections(["root"], lambda login: None)) as hosts:
        assert hosts.to("db1").run("echo done") == "done\n"


@pytest.mark.skipif(not REAL_SSH, reason="needs ssh")
def test_the_users_configuration_cannot_close_standard_input(tmp_path):
    (tmp_path / "config").write_text("StdinNull yes\n")
    _, *options = ssh.Connection("db1", "root", tmp_path / "socket")._ssh
    printed = subprocess.check_output([REAL_SSH, "-G", "-F", "config", *options, "db1"], text=True)
    assert "stdinnull no" in printed.splitlines()
