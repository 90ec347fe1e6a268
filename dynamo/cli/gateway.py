"""`dynamo gateway`: serve the HTTP API, and optionally Redis clients."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from dynamo.cli.common.shared import ALWAYS_AVAILABLE, DURATION, Shell, command
from dynamo.core.base.credentials import NOT_SHOWN, looks_like_a_secret
from dynamo.frontends import asgi
from dynamo.osutil import log_queue

if TYPE_CHECKING:
    from dynamo.frontends.gateway.access import Tokens
    from dynamo.frontends.gateway.metrics import WorkerMetrics

DEFAULT_PORT = 8098
WORKERS_MAX = 64
# A proxy must close an idle connection first. Common ones wait for 60 to 600 seconds.
KEEP_ALIVE_S = 620.0


class _File(click.Path):
    """An existing file. Errors do not repeat a credential that was given in its place."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if looks_like_a_secret(str(value)) and not os.path.exists(value):
            self.fail(f"There is no such file. {NOT_SHOWN}", param, ctx)
        return super().convert(value, param, ctx)


FILE = _File(exists=True, dir_okay=False, path_type=Path)


@command(
    examples="""
    dynamo gateway --url dynamo://db1:7001 --port 8098
    dynamo gateway --host 0.0.0.0 --tokens tokens.txt --tls-cert kv.pem --workers 4
    dynamo gateway --redis-port 6379 --redis-db 0=sessions
    dynamo gateway --metrics 127.0.0.1:9102
    """
)
@click.option(
    "--host",
    default="127.0.0.1",
    metavar="ADDRESS",
    help="Address to listen on. Any other than loopback requires --tokens. Default: 127.0.0.1.",
)
@click.option(
    "--port",
    type=click.IntRange(0, 65_535),
    default=DEFAULT_PORT,
    metavar="PORT",
    help=f"Port to listen on, or 0 for a free one. Default: {DEFAULT_PORT}.",
)
@click.option(
    "--redis-port",
    type=click.IntRange(0, 65_535),
    metavar="PORT",
    help="Also serve Redis clients on this port, or with 0 on a free one.",
)
@click.option(
    "--redis-db",
    multiple=True,
    metavar="N=BUCKET",
    help="Store Redis database N in this bucket instead of redisN. Can be repeated.",
)
@click.option(
    "--redis-allow-nx",
    is_flag=True,
    help="Accept SET NX and SETNX even with several sites or --always-available, although a client "
    "in each site or on each side of a network partition can succeed.",
)
@click.option(
    "--redis-refuse-nx",
    is_flag=True,
    help="Refuse SET NX and SETNX even with one site, so that no application uses them as a lock.",
)
@click.option(
    "--workers",
    type=click.IntRange(1, WORKERS_MAX),
    default=1,
    metavar="N",
    help="Number of server processes. Default: 1.",
)
@click.option(
    "--tokens",
    "tokens_file",
    type=FILE,
    help="Require bearer tokens, or Redis passwords. Each line of the file has a token and its "
    "access key file. Default: one generated token for the gateway's access key, if it has one.",
)
@click.option(
    "--allow-host",
    multiple=True,
    metavar="NAME",
    help="Accept this name in the Host header. Requires --tokens, and can be repeated.",
)
@click.option(
    "--keep-alive",
    type=DURATION,
    default=KEEP_ALIVE_S,
    metavar="TIME",
    help="How long to keep an idle connection open. It must exceed the idle timeout of a load "
    f"balancer. Default: {KEEP_ALIVE_S:.0f}s.",
)
@click.option("--tls-cert", type=FILE, help="Require TLS, with this PEM certificate chain.")
@click.option("--tls-key", type=FILE, help="PEM private key, unless it is in --tls-cert.")
@click.option(
    "--metrics",
    metavar="ADDRESS:PORT",
    help="Serve Prometheus metrics at this address. Requires dynamo-ring[metrics].",
)
@click.option(
    "--open-metrics",
    is_flag=True,
    help="Allow a non-loopback --metrics address. Metrics are served without authentication.",
)
@ALWAYS_AVAILABLE
def gateway(
    shell: Shell,
    host: str,
    port: int,
    workers: int,
    tokens_file: Path | None,
    allow_host: tuple[str, ...],
    keep_alive: float,
    tls_cert: Path | None,
    tls_key: Path | None,
    redis_port: int | None = None,
    redis_db: tuple[str, ...] = (),
    redis_allow_nx: bool = False,
    metrics: str | None = None,
    open_metrics: bool = False,
    redis_refuse_nx: bool = False,
) -> None:
    """Serve the ring over HTTP, for programs in any language.

    The routes are described at /openapi.json. Health checks can use /livez and /readyz. With
    --redis-port, Redis clients can store web sessions and caches: see `dynamo docs redis`. If the
    ring uses authentication, clients must send a token. Requires dynamo-ring[web].
    """
    asgi.require("dynamo gateway")
    from dynamo.frontends.asgi.guard import is_loopback
    from dynamo.frontends.asgi.serving import listen, url_of
    from dynamo.frontends.asgi.workers import run_workers
    from dynamo.frontends.gateway.access import read_tokens
    from dynamo.frontends.gateway.app import GatewaySettings
    from dynamo.frontends.gateway.metrics import WorkerMetrics
    from dynamo.frontends.gateway.redis.listener import RedisSettings

    if tokens_file is None and (allow_host or not is_loopback(host)):
        flag = "--allow-host" if allow_host else f"--host {host}"
        raise click.UsageError(f"{flag} exposes the gateway to other machines: add --tokens FILE")
    tokens = None if tokens_file is None else read_tokens(tokens_file)
    hosts, tls = _hosts(host, allow_host), _tls(tls_cert, tls_key)
    allows_nx = _allows_nx(redis_allow_nx, redis_refuse_nx)
    if redis_port is None and (redis_db or allows_nx is not None):
        raise click.UsageError(
            "--redis-db, --redis-allow-nx and --redis-refuse-nx require --redis-port"
        )
    if open_metrics and not metrics:
        raise click.UsageError("--open-metrics requires --metrics")
    buckets = _redis_buckets(redis_db)
    log_queue.install()
    with ExitStack() as sockets, suppress(KeyboardInterrupt):
        listener, redis = sockets.enter_context(listen(host, port)), None
        urls = {"url": url_of(listener, "https" if tls else "http")}
        if redis_port is not None:
            redis_listener = sockets.enter_context(listen(host, redis_port, "--redis-port"))
            redis = RedisSettings(redis_listener, buckets, allows_nx, tls)
            urls["redis_url"] = url_of(redis_listener, "rediss" if tls else "redis")
        counters = [WorkerMetrics(shared=True) for _ in range(workers)] if metrics else []
        if metrics:
            urls["metrics_url"] = sockets.enter_context(_metrics(metrics, open_metrics, counters))
        url, token_file = shell.connection.resolved_url(), None
        if tokens is None and (key := _access_key(shell)):
            tokens, token_file = _generated_token(key)
        _check_ring(shell, tokens)
        _announce(shell, urls, workers, token_file, is_exposed=not tls and not is_loopback(host))
        settings = GatewaySettings(
            url, shell.timeout, tokens, hosts, tls, shell.always_available, keep_alive, redis
        )
        serves = [replace(settings, metrics=own).run for own in counters]
        run_workers(serves or [settings.run] * workers, listener, [redis.listener] if redis else [])


def _access_key(shell: Shell) -> str:
    """Return the access key file that other commands would use for the gateway's ring, or ""."""
    from dynamo.cli.common.nearby import default_ring_key

    if key := shell.connection.options().key:
        return key
    return "" if shell.connection.url or os.environ.get("DYNAMO_URL") else default_ring_key()


def _generated_token(key: str) -> tuple[Tokens, Path]:
    """Return the token that grants the use of an access key file, and the token's file."""
    from dynamo.client.access_key import key_path, read_key
    from dynamo.frontends.gateway.access import digest_of
    from dynamo.frontends.gateway.token_file import load_token, token_path

    read_key(key)  # an unusable key gets no token
    key_file = Path(key_path(key))
    path = token_path(key_file)
    return {digest_of(load_token(path, key_file).encode()): str(key_file)}, path


def _token_usage(urls: dict[str, str], token_file: Path) -> str:
    """Return commands that send the token. Other users can see arguments, so it is in none."""
    lines = [
        "Clients must send this gateway's token, as a bearer token or as the Redis password:",
        f"  TOKEN=$(cat {shlex.quote(str(token_file))})",
        f'  echo "Authorization: Bearer $TOKEN" | curl -H @- {urls["url"]}/v1/buckets',
    ]
    if "redis_url" in urls:
        lines.append(f"  REDISCLI_AUTH=$TOKEN redis-cli -u {urls['redis_url']} ping")
    return "\n".join(lines)


def _announce(
    shell: Shell, urls: dict[str, str], workers: int, token_file: Path | None, is_exposed: bool
) -> None:
    if is_exposed:
        shell.warn("tokens and data are not encrypted. Use --tls-cert or a TLS proxy.")
    if token_file and not shell.json:
        print(_token_usage(urls, token_file), file=sys.stderr)  # `notify` would wrap the commands
    shell.notify(f"The API is described at {urls['url']}/openapi.json. Press Ctrl-C to stop.")
    if shell.json:
        generated = {"token_file": str(token_file)} if token_file else {}
        shell.emit({**urls, "workers": workers, **generated})
    else:
        shell.print("\n".join(urls.values()))
        sys.stdout.flush()


@contextmanager
def _metrics(address: str, is_open: bool, workers: list[WorkerMetrics]) -> Iterator[str]:
    """Serve the workers' metrics from a thread of this process, and yield their URL."""
    from dynamo.frontends.asgi.guard import ANY_HOST, is_loopback
    from dynamo.frontends.asgi.serving import listen, serve_in_thread
    from dynamo.frontends.gateway.metrics import PATH, families, metrics_application
    from dynamo.server.monitoring import exposition

    host, _, port = address.rpartition(":")
    if not host or not port.isdecimal() or int(port) > 65_535:
        raise click.UsageError(f"--metrics takes ADDRESS:PORT, as in 127.0.0.1:9102: {address!r}")
    if not is_open and not is_loopback(host):
        raise click.UsageError(
            f"--metrics {address} serves other machines without authentication: add --open-metrics"
        )
    if problem := exposition.missing_dependency():
        raise asgi.MissingExtra(problem)
    app = metrics_application(
        lambda: exposition.format_metrics(families(workers)),
        exposition.CONTENT_TYPE,
        [ANY_HOST] if is_open else [],
    )
    with serve_in_thread(app, listen(host, int(port), "--metrics")) as url:
        yield url + PATH


def _allows_nx(allow: bool, refuse: bool) -> bool | None:
    """Return whether SET NX is accepted, or None if that depends on the ring."""
    if allow and refuse:
        raise click.UsageError("--redis-allow-nx cannot be combined with --redis-refuse-nx")
    return allow if allow or refuse else None


def _redis_buckets(assignments: tuple[str, ...]) -> dict[int, str]:
    """Return the bucket of each database. No two may share one, because of FLUSHDB."""
    from dynamo.client.options import bucket_name
    from dynamo.frontends.gateway.limits import DATABASES

    buckets = {str(number): f"redis{number}" for number in range(DATABASES)}
    for assignment in assignments:
        number, _, name = assignment.partition("=")
        if number not in buckets or not name:
            raise click.UsageError(
                f"--redis-db takes N=BUCKET, with N from 0 to {DATABASES - 1}: {assignment!r}"
            )
        buckets[number] = bucket_name("the bucket of --redis-db", name)
    numbers = {assignment.partition("=")[0] for assignment in assignments}
    if len(numbers) < len(assignments) or len({*buckets.values()}) < DATABASES:
        raise click.UsageError("--redis-db must give each database one bucket of its own")
    return {int(number): name for number, name in buckets.items()}


def _hosts(host: str, allowed: tuple[str, ...]) -> list[str]:
    """Return the allowed Host names. A wildcard address has no known name, so it allows any."""
    from dynamo.frontends.asgi.guard import ANY_HOST

    for name in allowed:
        if "/" in name or name.count(":") == 1 or (ANY_HOST in name and name != ANY_HOST):
            raise click.UsageError(f"--allow-host takes a name without a scheme or port: {name!r}")
    if host.strip("[]") in ("0.0.0.0", "::", ""):
        return [*allowed] or [ANY_HOST]
    return [host, *allowed]


def _tls(cert: Path | None, key: Path | None) -> dict[str, Any]:
    """Validate the certificate and key, and return them as uvicorn options."""
    import ssl

    if cert is None:
        if key is not None:
            raise click.UsageError("--tls-key requires --tls-cert")
        return {}
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(cert, key, password="")
    except ssl.SSLError:
        raise click.UsageError(
            "--tls-cert and --tls-key must be a PEM certificate and its unencrypted private key"
        ) from None
    return {"ssl_certfile": cert, "ssl_keyfile": key}


def _check_ring(shell: Shell, tokens: Tokens | None) -> None:
    """Warn about an unreachable ring or a rejected key. The gateway may start before its nodes."""
    from dynamo.client.errors import AccessDenied, ConnectionFailed, OperationError

    for key in [""] if tokens is None else sorted({*tokens.values()}):
        try:
            with shell.connection.client(key=key) as client:
                client.ping()
        except AccessDenied as error:
            shell.warn(f"{key}: {error}" if key else str(error))
        except (ConnectionFailed, OperationError) as error:
            shell.warn(f"{error}. Requests fail with status 503 until the ring responds.")
            return
