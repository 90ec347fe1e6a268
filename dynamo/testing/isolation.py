"""Undo a test's changes to a shared ring, whichever client or bucket it used."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from dynamo.client.api.blocking import Client
from dynamo.client.api.raw import Raw, StoredKey
from dynamo.client.bucket_properties import Properties
from dynamo.core.base import groups
from dynamo.core.base.messages import DELETE
from dynamo.embedded.ring import LocalRing
from dynamo.operations.bulk.rollback import KeySelection, Reverter, SavedKey
from dynamo.operations.bulk.scratch import scratch_database

TIMEOUT_S = 30


@contextmanager
def restoring(ring: LocalRing) -> Iterator[None]:
    """Start with a healthy ring, and afterwards restore its keys and bucket properties."""
    with _healthy(ring) as kv:
        keys, properties = _keys(kv), _properties(kv)
    yield
    with _healthy(ring) as kv:
        current = _properties(kv)
        for name in properties | current:  # first, because a type can reject values
            if (before := properties.get(name, Properties())) != current.get(name, Properties()):
                kv.bucket(name).set_properties(**before._asdict())
        _restore_keys(kv, keys)


@contextmanager
def _healthy(ring: LocalRing) -> Iterator[Client]:
    """Undo all faults, and yield a client once no write is still on its way to a replica."""
    ring.heal()
    for name in ring.nodes:
        ring.start(name)
    with ring.client(timeout=TIMEOUT_S, w="all") as kv:
        kv.wait_converged(TIMEOUT_S)
        yield kv


def _keys(kv: Client) -> dict[bytes, StoredKey]:
    raw = Raw(kv)
    keys: dict[bytes, StoredKey] = {}
    walk = raw.walk(r="quorum")
    while not walk.complete:
        keys |= {row.full: StoredKey.of(row.response) for row in raw.fetch(walk)}
    return keys


def _properties(kv: Client) -> dict[str, Properties]:
    return {name: kv.bucket(name).properties() for name in map(bytes.decode, Raw(kv).properties())}


def _restore_keys(kv: Client, saved: dict[bytes, StoredKey]) -> None:
    raw, current = Raw(kv), _keys(kv)
    new = current.keys() - saved.keys()
    raw.stream(((x, raw.put(x, b"", current[x].context, flags=DELETE)) for x in new), _raise_error)
    for bucket in {groups.split(x).bucket for x in saved if saved[x] != current.get(x)}:
        selection = KeySelection(bucket)
        with scratch_database() as scratch:
            run = Reverter(raw, scratch, selection, all_up=True)
            for full in filter(selection.includes, saved):
                run.save(full, SavedKey(saved[full].values, saved[full].identical))
            run.compare(lambda _: None)
            run.apply(False, lambda _: None)


def _raise_error(full: bytes, result: object, error: Exception | None) -> None:
    if error is not None:
        raise error
