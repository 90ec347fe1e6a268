"""Observes whether the read cache serves a read."""

from __future__ import annotations

from dynamo.embedded.pidfile import until


def hits(kv):
    return kv.metrics()["cache_hits"]


def is_hit(kv, key):
    """Read a key twice, and return whether the second read was a hit."""
    kv.read(key)
    before = hits(kv)
    kv.read(key)
    return hits(kv) > before


def cached(kv, key):
    """Return a key's value from a hit."""
    assert until(lambda: is_hit(kv, key), 30)
    return kv.get(key)
