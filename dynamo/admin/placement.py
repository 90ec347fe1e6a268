"""Encode a key, and find the nodes that store it."""

from __future__ import annotations

from typing import Any

import mmh3

from dynamo.admin.connection import Topology
from dynamo.client.errors import KeyInvalid
from dynamo.client.options import bucket_name
from dynamo.core.base import groups
from dynamo.core.cluster.ring import full_key, partition_of


def encode_key(bucket: str, key: str | bytes) -> bytes:
    """Return the full key of a key that is not in a group."""
    try:
        raw = key.encode() if isinstance(key, str) else key
    except UnicodeEncodeError:
        raise KeyInvalid(
            "the key is not UTF-8: write it as b64: followed by its base64 encoding", key=key
        ) from None
    if not raw:
        raise KeyInvalid("the key must not be empty", key=key)
    return full_key(bucket_name("bucket", bucket).encode(), raw)


def key_placement(ring: Topology, full: bytes) -> dict[str, Any]:
    """Return a key's hash, partition, replicas, and fallback nodes in preference order."""
    partition = partition_of(full, ring.partitions)
    hashed = groups.prefix_of(full) if groups.is_grouped(full) else full
    owners = list(ring.owners[partition])
    walked = dict.fromkeys(owners)
    for step in range(1, ring.partitions):
        walked |= dict.fromkeys(ring.owners[(partition + step) % ring.partitions])
        if len(walked) == len(ring.nodes):
            break
    return {
        "hash": mmh3.mmh3_x64_128_digest(hashed).hex(),
        "partition": partition,
        "owners": owners,
        "fallbacks": list(walked)[len(owners) :],
    }
