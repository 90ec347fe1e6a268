"""Resolves a node's seeds and its own address, in threads that repeat the lookups.

The event loop only reads the latest results, so slow DNS never delays it. Each name has its own
thread and cannot delay the others. A name keeps its last addresses until a lookup returns others
(DNS5).

A node listens on `node.listen` if that is set, and otherwise on the host of `node.client`:

    an IP address   that address
    a host name     an address of that name that this machine has; the name is advertised
    "auto"          the address from which this machine reaches its seeds, which is also advertised

Debian and Ubuntu map a machine's own host name to 127.0.1.1, while other machines resolve it to the
real address. If this machine's name has only loopback addresses, the node listens on all addresses.
"""

from __future__ import annotations

import logging
import socket
import threading
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace

from dynamo.net.addresses import Address
from dynamo.net.resolver import is_name, is_unknown_host
from dynamo.server.config import ANY, AUTO, Settings
from dynamo.server.security.initial_keys import is_loopback

log = logging.getLogger("dynamo.dns")

RETRY_S, REFRESH_S = 0.5, 2.0
ADDRESSES_MAX = 1_000  # of one name


class Discovery:
    """The latest IPv4 addresses of the names in a node's settings."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        # The addresses of [[members]] are resolved per connection (see `peers`).
        parts = [] if settings.members else [seed.rpartition(":") for seed in settings.seeds]
        self._seeds = [Address(host, int(port)) for host, _, port in parts]
        self._auto = settings.peer.host == AUTO
        self._own = socket.gethostname() if self._auto else settings.peer.host
        self._closed = threading.Event()
        self._resolved: dict[str, list[str]] = {}  # a name is absent until its first lookup ends
        for host in dict.fromkeys([self._own, *(seed.host for seed in self._seeds)]):
            if is_name(f"{host}:0"):
                threading.Thread(target=self._refresh, args=(host,), daemon=True).start()
            else:
                self._resolved[host] = [host]

    def _refresh(self, host: str) -> None:
        was_failing = False
        while not self._closed.is_set():
            addresses: list[str] = []
            last = self._resolved.get(host, [])
            try:
                addresses, was_failing = _resolve(host), False
            except (OSError, ValueError) as error:
                # A name is often unknown until its container has started.
                if not was_failing and (last or not is_unknown_host(error)):
                    was_failing = True
                    kept = "; keeping its last address" if last else ""
                    log.warning("the DNS lookup of %s failed: %s%s", host, error, kept)
            self._resolved[host] = addresses or last
            self._closed.wait(REFRESH_S if addresses else RETRY_S)

    def close(self) -> None:
        """Stop the lookups."""
        self._closed.set()

    def seeds(self) -> list[Address]:
        """Return every known address of every seed, which may include this node's."""
        return [
            Address(address, seed.port)
            for seed in self._seeds
            for address in self._resolved.get(seed.host, [])
        ]

    def own_address(self, current: str = "") -> str:
        """Return this node's IP address, or "" if it has none yet. Prefers the `current` one."""
        if self._auto:
            return current if current and _is_local(current) else self._detect()
        if self._settings.listen or not is_name(str(self._settings.peer)):
            return self._settings.listen or self._own
        local = [address for address in self._resolved.get(self._own, []) if _is_local(address)]
        if local and all(map(is_loopback, local)) and _is_own_name(self._own):
            return ANY
        return current if current in local else min(local, key=is_loopback, default="")

    def _detect(self) -> str:
        remote = [seed for seed in self.seeds() if not is_loopback(seed.host)]
        if source := _source_address(remote):
            return source
        if not remote and all(self._resolved.get(seed.host) for seed in self._seeds):
            return "127.0.0.1"
        if any(seed.host not in self._resolved for seed in self._seeds):
            return ""
        own = self._resolved.get(self._own, [])
        return next((x for x in own if not is_loopback(x) and _is_local(x)), "")

    def why_no_address(self) -> str:
        """Explain why `own_address` is empty."""
        if self._auto:
            seeds = ", ".join(self._settings.seeds)
            return f"no seed ({seeds}) resolves to a reachable network; node.client sets an address"
        if addresses := self._resolved.get(self._own):
            return (
                f"{self._own} resolves to {', '.join(addresses[:3])}, which this machine does not "
                "have; behind NAT, set node.listen"
            )
        return f"{self._own} does not resolve to an IPv4 address"

    def settings_at(self, address: str) -> Settings:
        """Return the settings for running at an address from `own_address`."""
        settings = self._settings
        host = address if self._auto else settings.peer.host
        return replace(
            settings,
            listen=settings.listen or address,
            client=settings.client._replace(host=host),
            peer=settings.peer._replace(host=host),
            me=settings.me._replace(host=host),
        )


def _resolve(host: str) -> list[str]:
    """Return the IPv4 addresses of a name. Raises OSError or ValueError."""
    infos = socket.getaddrinfo(host, None, socket.AF_INET, socket.SOCK_STREAM)
    return sorted({str(where[0]) for *_, where in infos} - {"0.0.0.0"})[:ADDRESSES_MAX]


def _is_own_name(host: str) -> bool:
    """Whether a name is this machine's host name, with or without a domain."""
    own = socket.gethostname().partition(".")[0].lower()
    return host.partition(".")[0].lower() == own != "localhost"


def _is_local(address: str) -> bool:
    with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.bind((address, 0))
        return True
    return False


def _source_address(targets: Iterable[Address]) -> str:
    """The local address of the route to the first reachable target. No packet is sent."""
    for target in targets:
        with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect(target)
            return str(probe.getsockname()[0])
    return ""
