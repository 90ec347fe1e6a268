"""Runs commands as root on hosts, through one shared connection of the system's `ssh` to each.

Files travel on a command's standard input, so they are never stored as the login user. The
connections' sockets are in a directory that only this user can enter.
"""

from __future__ import annotations

import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO, NamedTuple

from dynamo.operations.hosts.model import HostError, HostUnreachable, check_plain

SSH_FAILED, SUDO_REFUSED = 255, 1
OPTIONS = (
    *("ConnectTimeout=20", "ServerAliveInterval=15", "ControlMaster=auto", "ControlPersist=120"),
    *("RequestTTY=no", "RemoteCommand=none"),
)
NEW_OPTIONS = ("StdinNull=no", "SessionType=default", "ForkAfterAuthentication=no")  # OpenSSH 8.7
SOCKET_DIRECTORY_CHARS_MAX = 70  # a socket's path, with the suffix of `ssh`, is limited to 104
CLOSE_S = 5
# A command first waits for those of an interrupted run.
PRELUDE = "set -e; umask 077; exec 9> /run/dynamo-hosts.lock; flock 9; umask 022; cd /\n"
# The login shell may be tcsh or fish, in whose quotes these characters are special.
_ESCAPES = {ord(char): f"\\0{ord(char):03o}" for char in "\n!'\\"}
_RUN_ESCAPED = ("sh", "-c", 'eval "$(printf %b "$1")"', "sh")

WriteInput = Callable[[IO[bytes]], object]
AskPassword = Callable[[str], str | None]  # receives the login, and returns None if it cannot ask


class Result(NamedTuple):
    code: int
    out: str
    err: str

    @property
    def text(self) -> str:
        """All output, for an error message."""
        return "\n".join(filter(None, (self.out.strip(), self.err.strip())))


class Connection:
    """The connection to one host."""

    def __init__(self, host: str, user: str, socket: Path) -> None:
        self.host, self.login = host, f"{user}@{host}" if user else host
        self._options = [*OPTIONS, f'ControlPath="{str(socket).replace("%", "%%")}"', *NEW_OPTIONS]
        self._socket = socket
        self._sudo: list[str] = []
        self._password = b""

    @property
    def _ssh(self) -> list[str]:
        return ["ssh", *(word for option in self._options for word in ("-o", option))]

    @property
    def uses_sudo(self) -> bool:
        return bool(self._sudo)

    def open(self, passwords: Iterable[str]) -> None:
        """Log in, and find out how to become root. Raises HostError.

        `passwords` is read only as far as sudo needs one.
        """
        result = self._finish(self._spawn("id -u"), None)
        if result.code and "Bad configuration option" in result.err:  # an older ssh
            del self._options[-len(NEW_OPTIONS) :]
            result = self._finish(self._spawn("id -u"), None)
        if result.code:
            raise HostUnreachable(
                f"cannot log in to {self.login} with SSH: {result.text.rstrip('.')}"
            )
        if result.out.split()[-1:] == ["0"]:
            return
        self._sudo = ["sudo", "-n"]
        result = self.attempt("true")
        # Each implementation of sudo has its own message for a missing password.
        for password in passwords if result.code == SUDO_REFUSED else ():
            # With -k, sudo always reads the password, which thus never reaches the command.
            self._sudo, self._password = ["sudo", "-k", "-S", "-p", ""], f"{password}\n".encode()
            if not (result := self.attempt("true")).code:
                break
        if result.code:
            raise HostError(
                f"the user on {self.login} is not root, and sudo failed: {result.text.rstrip('.')}",
                hint="Select another user with --user. Without a terminal, sudo must not need a "
                "password",
            )

    def close(self) -> None:
        if self._socket.exists():
            with suppress(subprocess.TimeoutExpired):
                command = [*self._ssh, "-O", "exit", self.login]
                subprocess.run(command, input=b"", capture_output=True, timeout=CLOSE_S)

    def run(self, script: str, write: WriteInput | None = None) -> str:
        """Run shell commands as root until one fails, and return their output. Raises HostError."""
        result = self.attempt(script, write)
        if result.code:
            raise HostError(f"a command failed on {self.host}: {result.text or result.code}")
        return result.out

    def attempt(self, script: str, write: WriteInput | None = None) -> Result:
        """Like `run`, but raise only HostUnreachable. `write` provides the standard input."""
        result = self._finish(self.begin(PRELUDE + script), write)
        if result.code == SSH_FAILED:
            raise HostUnreachable(
                f"the SSH connection to {self.login} was lost: {result.err.strip().rstrip('.')}",
                hint="Run the command again to continue",
            )
        return result

    def begin(self, script: str) -> Session:
        """Start shell commands as root, without waiting for other commands on the host."""
        session = self._spawn(shlex.join([*self._sudo, *_RUN_ESCAPED, script.translate(_ESCAPES)]))
        with suppress(BrokenPipeError):
            session.input.write(self._password)
            session.input.flush()
        return session

    def _spawn(self, line: str) -> Session:
        return Session([*self._ssh, self.login, line])

    def _finish(self, session: Session, write: WriteInput | None) -> Result:
        try:
            if write is not None:
                with suppress(BrokenPipeError):  # the command has failed, and says why
                    write(session.input)
            return session.wait()
        finally:
            session.close()


class Session:
    """One `ssh` process. It writes to files, because a proxy command would keep a pipe open."""

    def __init__(self, command: Sequence[str]) -> None:
        self._out, self._err = tempfile.TemporaryFile(), tempfile.TemporaryFile()  # noqa: SIM115
        self._process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=self._out, stderr=self._err
        )
        assert self._process.stdin is not None
        self.input = self._process.stdin

    @property
    def is_running(self) -> bool:
        return self._process.poll() is None

    def wait(self, timeout_s: float | None = None) -> Result:
        """End the input, and wait for the result. Raises TimeoutExpired."""
        with suppress(BrokenPipeError):
            self.input.close()
        code = self._process.wait(timeout_s)
        self._out.seek(0)
        self._err.seek(0)
        return Result(code, *(x.read().decode(errors="replace") for x in (self._out, self._err)))

    def close(self) -> None:
        """End `ssh`. A command on the host continues, and sees the end of its input."""
        self._process.kill()
        self.wait()
        self._out.close()
        self._err.close()


class Connections:
    """Opens the connection to each host on first use.

    The first of `users` that a host accepts is used. "" is the one in the configuration of SSH.
    """

    def __init__(self, users: Sequence[str], ask_password: AskPassword) -> None:
        self._users, self._ask_password = users, ask_password
        self._password: str | None = None
        self._open: dict[str, Connection] = {}
        self._attempted: list[Connection] = []
        self._directory = tempfile.mkdtemp(prefix="dynamo-ssh-")
        if len(self._directory) > SOCKET_DIRECTORY_CHARS_MAX:
            shutil.rmtree(self._directory)
            self._directory = tempfile.mkdtemp(prefix="dynamo-ssh-", dir="/tmp")

    def close(self) -> None:
        for connection in self._attempted:
            connection.close()
        shutil.rmtree(self._directory, ignore_errors=True)

    def to(self, host: str) -> Connection:
        """Return the connection to a host. Raises HostError."""
        if host not in self._open:
            check_plain(host, *filter(None, self._users))
            self._open[host] = self._log_in(host)
        return self._open[host]

    def _passwords(self, login: str) -> Iterator[str]:
        """Yield the password of the previous host, and then ask for one."""
        if self._password is not None:
            yield self._password
        self._password = self._ask_password(login)
        if self._password is not None:
            yield self._password

    def _log_in(self, host: str) -> Connection:
        errors: list[HostError] = []
        for user in self._users:
            connection = Connection(host, user, Path(self._directory, str(len(self._attempted))))
            self._attempted.append(connection)
            try:
                connection.open(self._passwords(connection.login))
            except HostUnreachable as error:
                if "Permission denied" not in str(error) and not errors:
                    hint = "Check its address, that it is up, and that SSH is allowed from here"
                    raise HostUnreachable(str(error), hint=hint) from None
                errors.append(error)
            except HostError as error:
                errors.insert(0, error)
            else:
                return connection
        if isinstance(errors[0], HostUnreachable):
            hint = "Select a user that is root or may use sudo, with --user"
            raise HostUnreachable(str(errors[0]), hint=hint)
        raise errors[0]
