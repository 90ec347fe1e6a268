"""One connection's state, and the commands that do not use the ring."""

from __future__ import annotations

import os
import re
import time
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cache
from itertools import count

from dynamo.client.api.aio import AsyncClient
from dynamo.core.version import VERSION
from dynamo.frontends.gateway import limits
from dynamo.frontends.gateway.access import Clients
from dynamo.frontends.gateway.redis import commands, refusals, strings
from dynamo.frontends.gateway.redis.calls import Rejection, RingCall, ScopedKey
from dynamo.frontends.gateway.redis.commands import COMMANDS, ONE_KEY
from dynamo.frontends.gateway.redis.database import Database
from dynamo.frontends.gateway.redis.parser import InvalidRequest, OversizedRequest
from dynamo.frontends.gateway.redis.replies import (
    OK,
    QUEUED,
    Reply,
    ReplyError,
    refused,
    shown,
    syntax_error,
    wrong_arity,
)
from dynamo.frontends.gateway.redis.transactions import Transaction

REDIS_VERSION = "7.0.0"  # clients choose their commands by it
NAME = re.compile(rb"[!-~]{0,1024}")
CONFIG: dict[bytes, Reply] = {
    b"appendonly": b"no",
    b"databases": b"%d" % limits.DATABASES,
    b"maxmemory-policy": b"noeviction",
    b"save": b"",
}


@dataclass
class Stats:
    """What INFO reports about one worker."""

    started_s: float = field(default_factory=time.monotonic)
    connected_clients: int = 0
    total_connections_received: int = 0
    rejected_connections: int = 0
    total_commands_processed: int = 0
    errors: Counter[str] = field(default_factory=Counter)  # by code


class Shared:
    """What the sessions of one worker have in common."""

    def __init__(
        self, clients: Clients, buckets: Mapping[int, str], allows_nx: bool | None
    ) -> None:
        self.clients = clients
        self.stats = Stats()
        self.ids = count(1)
        self.database: Callable[[AsyncClient, int], Database] = cache(
            lambda client, number: Database(
                client, buckets.get(number, f"redis{number}"), allows_nx
            )
        )


class Session:
    """The methods that are named after commands take their arguments and return their replies."""

    def __init__(self, shared: Shared) -> None:
        self._shared = shared
        self._id = next(shared.ids)
        self.has_quit = False
        self.transaction: Transaction | None = None
        self.reset()

    def execute(self, request: list[bytes]) -> Reply | RingCall | Rejection:
        """Run a command, or return it if it uses the ring. Raises InvalidRequest."""
        name = request[0].lower()
        if name in (b"post", b"host:"):  # a web page could put commands in the body
            raise InvalidRequest("this port serves the Redis protocol, not HTTP")
        if self.client is None and name not in (b"auth", b"hello", b"quit", b"reset"):
            return ReplyError("Authentication required.", "NOAUTH")
        try:
            return self._run_local(name, request) if name in _LOCAL else self._call(name, request)
        except ReplyError as error:
            error.__traceback__ = None  # its frames would keep a transaction in memory
            return self._reject(error, [name] if name in _LOCAL else request)

    def reject_oversized(self, error: OversizedRequest) -> Reply | Rejection:
        command = COMMANDS.get(error.start[0].lower()) if len(error.start) == 2 else None
        if command and command.keys == ONE_KEY:
            return self._reject(error, error.start)
        if self.transaction is None:
            return Rejection(error, [None])  # its keys are unknown
        self.transaction.has_unknown_keys = True
        return self._reject(error, [b""])

    def _reject(self, error: ReplyError, request: list[bytes]) -> Reply | Rejection:
        name, transaction = request[0].lower(), self.transaction
        if name == b"exec":
            self.transaction = None
            return ReplyError(f"Transaction discarded because of: {error}", "EXECABORT")
        if transaction is not None:
            transaction.add_keys(request)
            if not transaction.is_refused:
                transaction.error = error
            return error
        if name == b"watch":  # the transaction that depends on it can have other keys
            return Rejection(error, [None])
        return Rejection(error, self._scoped(commands.keys_of(request)))

    def _scoped(self, keys: list[bytes]) -> list[ScopedKey]:
        return [(self._database_number, key) for key in dict.fromkeys(keys)]

    def _run_local(self, name: bytes, request: list[bytes]) -> Reply | RingCall | Rejection:
        method, arity = _LOCAL[name]
        _check_arity(name, arity, len(request))
        if len(request) > limits.LOCAL_ARGUMENTS_MAX:
            raise refused(f"this command can have at most {limits.LOCAL_ARGUMENTS_MAX} arguments")
        if self.transaction is not None and name not in _IN_TRANSACTIONS:
            is_health_check = name == b"ping" and self.transaction.is_refused
            if not is_health_check:
                raise refusals.in_transaction(name)
        return method(self, *request[1:])

    def _call(self, name: bytes, request: list[bytes]) -> Reply | RingCall:
        command, transaction = COMMANDS.get(name), self.transaction
        if transaction is not None and transaction.is_refused:
            raise refusals.after_refusal()  # a pool may have reused the connection in this state
        if command is None:
            raise refusals.refusal(request)
        _check_arity(name, command.arity, len(request))
        database = self._database()
        if commands.sets_if_absent(name, request):
            database.check_nx()
        if transaction is not None:
            if transaction.error is None:
                transaction.add(request)
            return QUEUED
        keys = [] if command.keys is None else request[command.keys]
        return RingCall(
            command.run,
            database,
            [request],
            self._scoped(keys) or [None],
            command.writes,
            command.sharing_of(request),
            request[1:],
            command.reserves_memory,
        )

    def _database(self) -> Database:
        assert self.client is not None, "commands on keys require authentication"
        return self._shared.database(self.client, self._database_number)

    def reset(self) -> Reply:
        self.client = self._shared.clients.find(b"")
        self.version = 2
        self.transaction = None
        self._database_number = 0
        self._name = b""
        return "RESET"

    def auth(self, *credentials: bytes) -> Reply:
        """The password is a token of the gateway, and the user name is ignored."""
        if len(credentials) > 2:
            raise syntax_error()
        if len(credentials) == 1 and not self._shared.clients.has_tokens:
            raise ReplyError(
                "AUTH <password> called without any password configured for the default user. "
                "Are you sure your configuration is correct?"
            )
        client = self._shared.clients.find(credentials[-1])
        if client is None:
            raise ReplyError("invalid username-password pair or user is disabled.", "WRONGPASS")
        self.client = client
        return OK

    def hello(self, *arguments: bytes) -> Reply:
        try:
            version = strings.integer(arguments[0]) if arguments else self.version
        except ReplyError:
            raise ReplyError("Protocol version is not an integer or out of range") from None
        if version not in (2, 3):
            raise ReplyError("unsupported protocol version", "NOPROTO")
        options = arguments[1:]
        while options:
            match options[0].lower(), *options[1:3]:
                case b"auth", user, password:
                    self.auth(user, password)
                    options = options[3:]
                case b"setname", name, *_:
                    self.client_command(b"setname", name)
                    options = options[2:]
                case _:
                    raise ReplyError(f"Syntax error in HELLO option '{shown(options[0])}'")
        if self.client is None:
            text = (
                "HELLO must be called with the client already authenticated, otherwise the "
                "HELLO AUTH <user> <pass> option can be used to authenticate the client and "
                "select the RESP protocol version at the same time"
            )
            raise ReplyError(text, "NOAUTH")
        self.version = version
        return {
            b"server": b"redis",
            b"version": REDIS_VERSION.encode(),
            b"proto": version,
            b"id": self._id,
            b"mode": b"standalone",
            b"role": b"master",
            b"modules": [],
        }

    def select(self, number: bytes) -> Reply:
        if not -(1 << 31) <= strings.integer(number) < 1 << 31:
            raise ReplyError("value is out of range, value must between -2147483648 and 2147483647")
        if not 0 <= int(number) < limits.DATABASES:
            raise ReplyError("DB index is out of range")
        self._database_number = int(number)
        return OK

    def ping(self, *message: bytes) -> Reply:
        if len(message) > 1:
            raise wrong_arity("ping")
        return message[0] if message else "PONG"

    def echo(self, message: bytes) -> Reply:
        return message

    def quit(self, *ignored: bytes) -> Reply:
        self.has_quit = True
        return OK

    def multi(self) -> Reply:
        if self.transaction is None:
            self.transaction = Transaction(self._database_number)
            return OK
        if self.transaction.is_refused:
            return refusals.after_refusal()
        return ReplyError("MULTI calls can not be nested")

    def exec(self) -> Reply | RingCall | Rejection:
        transaction, self.transaction = self.transaction, None
        if transaction is None:
            return ReplyError("EXEC without MULTI")
        if transaction.is_refused:
            error = refused(f"nothing was run: {transaction.error}", "EXECABORT")
            return Rejection(error, transaction.keys)
        if transaction.error is not None:
            return ReplyError("Transaction discarded because of previous errors.", "EXECABORT")
        return transaction.call(self._database()) or []

    def discard(self) -> Reply:
        if self.transaction is None:
            raise ReplyError("DISCARD without MULTI")
        self.transaction = None
        return OK

    def client_command(self, subcommand: bytes, *arguments: bytes) -> Reply:
        match subcommand.lower(), *arguments:
            case (b"id",):
                return self._id
            case (b"getname",):
                return self._name or None
            case b"setname", name:
                if not NAME.fullmatch(name):
                    text = "Client names cannot contain spaces, newlines or special characters."
                    raise ReplyError(text)
                self._name = name
                return OK
            case b"setinfo", _, _:
                return OK
        raise _subcommand_error("client", subcommand, "id getname setname setinfo")

    def command(self, subcommand: bytes = b"info", *names: bytes) -> Reply:
        supported = [*COMMANDS, *_LOCAL]
        match subcommand.lower(), *names[:1]:
            case b"info", *_:
                asked = map(bytes.lower, names or supported)
                return [_description(name) if name in supported else None for name in asked]
            case (b"count",):
                return len(supported)
            case (b"list",):
                return [*supported]
            case b"docs", *_:
                return {}
        raise _subcommand_error("command", subcommand, "count list")

    def config(self, subcommand: bytes, *names: bytes) -> Reply:
        if subcommand.lower() != b"get" or not names:
            raise _subcommand_error("config", subcommand, "get")
        asked = {*map(bytes.lower, names)}
        return {name: value for name, value in CONFIG.items() if asked & {name, b"*"}}

    def info(self, *names: bytes) -> Reply:
        stats = self._shared.stats
        sections: dict[str, dict[str, object]] = {
            "Server": {
                "redis_version": REDIS_VERSION,
                "redis_mode": "standalone",
                "dynamo_version": VERSION,
                "process_id": os.getpid(),
                "uptime_in_seconds": int(time.monotonic() - stats.started_s),
            },
            "Clients": {
                "connected_clients": stats.connected_clients,
                "maxclients": limits.CONNECTIONS_MAX,
            },
            "Persistence": {"loading": 0},
            "Stats": {
                "total_connections_received": stats.total_connections_received,
                "rejected_connections": stats.rejected_connections,
                "total_commands_processed": stats.total_commands_processed,
                "total_error_replies": stats.errors.total(),
            },
            "Replication": {"role": "master"},
            "Errorstats": {f"errorstat_{code}": f"count={n}" for code, n in stats.errors.items()},
            "Cluster": {"cluster_enabled": 0},
        }
        asked = {shown(name).lower() for name in names} or {"default"}
        return "\r\n".join(
            f"# {title}\r\n" + "".join(f"{name}:{value}\r\n" for name, value in fields.items())
            for title, fields in sections.items()
            if asked & {title.lower(), "default", "all", "everything"}
        ).encode()


# The method and the arity of each command.
_LOCAL: dict[bytes, tuple[Callable[..., Reply | RingCall | Rejection], int]] = {
    b"auth": (Session.auth, -2),
    b"client": (Session.client_command, -2),
    b"command": (Session.command, -1),
    b"config": (Session.config, -2),
    b"discard": (Session.discard, 1),
    b"echo": (Session.echo, 2),
    b"exec": (Session.exec, 1),
    b"hello": (Session.hello, -1),
    b"info": (Session.info, -1),
    b"multi": (Session.multi, 1),
    b"ping": (Session.ping, -1),
    b"quit": (Session.quit, -1),
    b"reset": (Session.reset, 1),
    b"select": (Session.select, 2),
}
_IN_TRANSACTIONS = {b"multi", b"exec", b"discard", b"reset", b"quit"}


def _check_arity(name: bytes, arity: int, length: int) -> None:
    if length < -arity if arity < 0 else length != arity:
        raise wrong_arity(name.decode())


def _subcommand_error(command: str, name: bytes, supported: str) -> ReplyError:
    if name.lower() in supported.encode().split():
        return wrong_arity(f"{command}|{name.lower().decode()}")
    return refused(f"unknown subcommand '{shown(name)}'.")


def _description(name: bytes) -> Reply:
    """Return a command's name, arity, flags, first key, last key and the step between keys."""
    if name in _LOCAL:
        return [name, _LOCAL[name][1], [], 0, 0, 0, [], [], [], []]
    _, arity, keys, writes, *_ = COMMANDS[name]
    positions = (0, 0, 0) if keys is None else (keys.start, (keys.stop or 0) - 1, keys.step)
    return [name, arity, ["write" if writes else "readonly"], *positions, [], [], [], []]
