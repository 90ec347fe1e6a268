"""`dynamo console`: serve the read-only web console."""

from __future__ import annotations

import os
import signal
import sys
import time
from contextlib import suppress

import click

from dynamo.cli.common.shared import DURATION, Shell, command
from dynamo.frontends import asgi

INTERVAL_S_MAX = 60

PORT = click.option(
    "--port",
    type=click.IntRange(0, 65_535),
    metavar="PORT",
    help="Serve the web page on this loopback port. Default: a free port.",
)


@command(
    examples="""
    dynamo console
    dynamo console --url dynamo://db1:7001 --port 8700
    """
)
@PORT
@click.option(
    "--interval",
    type=DURATION,
    metavar="TIME",
    help="Time between polls of the ring, from 1s to 1m. Default: 2s.",
)
def console(shell: Shell, port: int | None, interval: float | None) -> None:
    """Show the ring's health, metrics and keys in a web browser.

    The console is read-only and listens on loopback. The link that it prints contains a random
    access token. Requires dynamo-ring[web].
    """
    asgi.require("dynamo console")
    from dynamo.admin.client import AdminClient
    from dynamo.admin.connection import AdminConnection
    from dynamo.client.options import DEFAULT_URL
    from dynamo.frontends.asgi.serving import LOOPBACK, listen
    from dynamo.frontends.console.app import serve_console
    from dynamo.frontends.console.monitor import INTERVAL_S, INTERVAL_S_MIN, Monitor

    if interval is not None and not INTERVAL_S_MIN <= interval <= INTERVAL_S_MAX:
        raise click.UsageError("--interval must be from 1s to 1m")
    with listen(LOOPBACK, port or 0) as listener:
        shell.connection.ring()  # may discover a local ring and set its URL
        # A fixed URL, so that an outage starts no search for another ring.
        url = shell.connection.resolved_url() or os.environ.get("DYNAMO_URL") or DEFAULT_URL
        connection = AdminConnection(url, shell.timeout, shell.connection.key)
        monitor = Monitor(AdminClient(connection), interval or INTERVAL_S)
        with monitor, serve_console(monitor, listener) as link:
            announce_and_wait(shell, link)


def announce_and_wait(shell: Shell, link: str) -> None:
    """Print the console's link, and return on Ctrl-C or SIGTERM."""
    previous = signal.signal(signal.SIGTERM, signal.default_int_handler)
    with suppress(KeyboardInterrupt):
        shell.notify("Open this link in a browser. Press Ctrl-C to stop.")
        if shell.json:
            shell.emit({"url": link})
        else:
            shell.print(link)
            sys.stdout.flush()
        while True:
            # Unlike an endless wait, this also notices a signal that another thread received.
            time.sleep(0.2)
    signal.signal(signal.SIGTERM, previous)
