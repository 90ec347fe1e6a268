"""Starts a node again within its process.

That is needed after corruption, when a port was in use, and when the node's IP address changes.
"""

from __future__ import annotations

import gc
import logging
import select
import time
from collections.abc import Callable
from contextlib import ExitStack, closing

from dynamo.server.config import Settings
from dynamo.server.disk import rebuild
from dynamo.server.exit_codes import STOPPED, is_address_error
from dynamo.server.network import ports
from dynamo.server.network.discovery import Discovery
from dynamo.server.network.sockets import StartError
from dynamo.server.signals import stop_requested
from dynamo.server.startup.seeds_files import read_seeds
from dynamo.storage import MemoryStore, Store, StoreCorrupt, StoreDamaged

log = logging.getLogger("dynamo.server")

ADDRESS_POLL_S, ADDRESS_LOG_S = 0.02, 30.0
CORRUPTION_RESTARTS_MAX = 3


class Attempt:
    """What a running node must release to start again after its store turns out to be corrupt."""

    def __init__(self) -> None:
        self.resources = ExitStack()
        self.is_stopping = False


# Runs the node at an IP address, with the store of an in-memory node. Returns the exit code, or
# None if the address has changed.
RunNode = Callable[[Discovery, str, Store | None, Attempt], int | None]


def serve_and_rebuild(settings: Settings, serve: Callable[[Settings, Attempt], int]) -> int:
    """Call `serve`, and again after corruption that requires a new store (see `rebuild`)."""
    restarts, settings = 0, settings.with_seeds(read_seeds(settings))
    while True:
        attempt = Attempt()
        try:
            return serve(rebuild.effective_settings(settings), attempt)
        except StoreDamaged as error:
            rebuild.begin(settings.data_dir, error)
        except StoreCorrupt as error:
            restarts += 1
            if attempt.is_stopping or restarts > CORRUPTION_RESTARTS_MAX:
                raise
            log.error(f"{error}. Stopped serving, to check the store")
        attempt.resources.close()
        gc.unfreeze()


def serve_when_reachable(
    run: RunNode, stops: list[int], tries: int, settings: Settings, attempt: Attempt
) -> int:
    """Run the node once it has an address and its ports, and again if the address changes.

    `stops` are the descriptors for `stop_requested`, starting with that of the signals.
    """
    wake = stops[0]
    memory = MemoryStore() if settings.durability == "memory" else None  # survives such a change
    with closing(Discovery(settings)) as discovery:
        while address := _await_address(discovery, stops):
            try:
                if (code := run(discovery, address, memory, attempt)) is not None:
                    return code
            except StartError as error:
                tries -= 1
                if not tries or not is_address_error(error):
                    raise
                log.error(f"{error}. Trying again; press Ctrl-C to stop")
                resolved = discovery.settings_at(address)
                addresses = [resolved.bound(resolved.client), resolved.bound(resolved.peer)]
                addresses += [settings.metrics] if settings.metrics is not None else []
                if not ports.wait(addresses, wake, lambda: stop_requested(wake)):
                    break
    return STOPPED


def _await_address(discovery: Discovery, stops: list[int]) -> str:
    """Wait for the node's IP address. Returns "" if the node is stopped first."""
    log_at = time.monotonic() + 1
    while not (address := discovery.own_address()):
        if any(map(stop_requested, select.select(stops, [], [], ADDRESS_POLL_S)[0])):
            break
        if time.monotonic() >= log_at:
            log_at += ADDRESS_LOG_S
            log.warning(f"waiting for an address: {discovery.why_no_address()}")
    return address
