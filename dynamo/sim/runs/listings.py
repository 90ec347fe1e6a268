"""Checks that scans and range reads agree with gets in a converged ring (I5).

One client scans all buckets and reads the full range of every group, with the production calls. It
does each twice: with values, and for the keys alone. A key whose result differs from that of the
final reads is read again, because it may have expired since. It is a violation if the results still
differ, unless one of the key's values expired during this check.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Generator, Iterable, Mapping
from typing import Any, NamedTuple

from dynamo.client.calls.call_context import ReadArgs, ValueCoder
from dynamo.client.calls.ranges import RangeWalk, span_of
from dynamo.client.calls.scan import ScanWalk
from dynamo.client.errors import DynamoError
from dynamo.client.options import Options
from dynamo.client.protocol.op import Op
from dynamo.core.base import groups
from dynamo.core.base.storage_keys import full_key_of
from dynamo.sim.checkers.oracle import uid_of
from dynamo.sim.clients.call_contexts import SimulatedCalls
from dynamo.sim.clients.caller import Caller, FinalReader
from dynamo.sim.clients.client_profiles import ClientProfile
from dynamo.sim.clients.process import Process
from dynamo.sim.cluster.checked_world import CheckedWorld

TIMEOUT_MS = 900
ATTEMPTS = 3
PAUSE_MS = 5


class Listing(NamedTuple):
    """The keys with a prefix that one call returned, and their values unless it reads none."""

    name: str
    prefix: bytes
    values: Mapping[bytes, list[Any] | None]

    def agrees(self, key: bytes, read: list[Any]) -> bool:
        """Return whether this listing is consistent with the values that a get returned."""
        if key not in self.values:
            return not read
        return bool(read) and self.values[key] in (None, read)


class _NoCodec(ValueCoder):
    """Listings return payloads, and never decode them."""

    def encode(self, key: Any, value: Any) -> bytes:
        raise NotImplementedError

    def decode(self, key: Any, payload: bytes) -> Any:
        raise NotImplementedError


class Lister(Caller):
    """Runs scans and range reads to their end."""

    def __init__(self, world: CheckedWorld, site: str) -> None:
        rng = random.Random(f"{world.seed}/lister")
        super().__init__("lister", world, rng, site=site)
        options = Options(timeout_ms=TIMEOUT_MS)
        self._calls = SimulatedCalls(self, Process(ClientProfile({}), rng), options, _NoCodec())

    def listings(self, heads: Iterable[bytes]) -> list[Listing]:
        """List the whole ring, and the groups with these prefixes. Raises DynamoError."""
        calls = self._calls
        calls.group_prefix = b""
        values = self._values(calls.scan_full_keys(b"", None, None, False))
        keys: list[bytes] = []
        walk = calls.scan_full_keys(b"", None, None, False)
        while not walk.complete:
            keys += map(full_key_of, self._run(walk.list_keys()))
        listings = [
            Listing("a scan", b"", values),
            Listing("a scan of keys", b"", dict.fromkeys(keys)),
        ]
        for head in heads:
            calls.group_prefix = head
            values = self._values(calls.range(span_of(), None, ReadArgs()))
            keys = self._run(calls.range(span_of(), None, ReadArgs()).list_keys())
            listings.append(Listing("a range read", head, values))
            listings.append(Listing("a range of keys", head, dict.fromkeys(keys)))
        return listings

    def _values(self, walk: ScanWalk | RangeWalk) -> dict[bytes, list[Any]]:
        values = {}
        while not walk.complete:
            self._run(walk.fetch())
            values.update({item.full: item.response.values for item in iter(walk.take, None)})
        return values

    def _run(self, flow: Generator[list[Op], list[Op], Any]) -> Any:
        """Run a flow, advancing the world until each of its batches has ended."""
        try:
            ops = next(flow)
            while True:
                for op in ops:
                    self.submit(op, lambda op: None)
                self.world.attend(self)
                while self._ended:
                    self.world.run_until(self.world.now_ms + PAUSE_MS)
                ops = flow.send(ops)
        except StopIteration as stop:
            return stop.value


def check_listings(
    world: CheckedWorld, readers: list[FinalReader], may_have_expired: Callable[[bytes], bool]
) -> None:
    """Compare listings with the results of `readers`, all of whose reads have succeeded.

    `may_have_expired` returns whether a value of a key has expired since this call began.
    """
    reader = random.Random(f"{world.seed}/listed site").choice(readers)
    reads = {key: values for each in readers for key, values in each.answers.items()}
    heads = sorted({groups.prefix_of(key) for key in reads if groups.is_grouped(key)})
    listings = _list(Lister(world, reader.site), heads)

    def differences() -> list[tuple[Listing, bytes]]:
        return [
            (listing, key)
            for listing in listings
            for key in dict.fromkeys([*reads, *listing.values])
            if key.startswith(listing.prefix) and not listing.agrees(key, reads.get(key, []))
        ]

    suspects = list(dict.fromkeys(key for _, key in differences()))
    reader.read(suspects, world.now_ms + ATTEMPTS * TIMEOUT_MS)
    while reader.busy:
        world.run_until(world.now_ms + PAUSE_MS)
    reads.update({key: reader.answers[key] for key in suspects if key in reader.answers})
    for listing, key in differences():
        if key not in reader.failures and not may_have_expired(key):
            listed, read = _describe(listing.values.get(key, [])), _describe(reads.get(key, []))
            text = f"at rest, {listing.name} returns {listed}, and a get {read}"
            world.oracle.accuse("I5", key, text)
    world.mark("listings compared")


def _list(lister: Lister, heads: list[bytes]) -> list[Listing]:
    """Return the listings, or none after reporting that they keep failing."""
    for attempt in range(1, ATTEMPTS + 1):
        try:
            return lister.listings(heads)
        except DynamoError as error:
            if attempt == ATTEMPTS:
                lister.world.oracle.accuse("I13", b"", f"a healed ring cannot be listed: {error}")
            lister.world.run_until(lister.world.now_ms + TIMEOUT_MS)
    return []


def _describe(values: list[Any] | None) -> str:
    if values is None:
        return "the key"
    return str([uid_of(payload) for _, payload, *_ in values]) if values else "nothing"
