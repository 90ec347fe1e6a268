"""A highly available, eventually consistent key-value store.

    import dynamo

    with dynamo.local(nodes=3) as ring:         # real nodes on this machine
        kv = ring.client()                      # or dynamo.connect("dynamo://host:7001")
        kv["user:42"] = {"name": "Ada"}
        kv.get("user:43")                       # None; kv["user:43"] raises KeyMissing
        kv.modify("cart:7", lambda cart: [*cart, "tea"], [])
        kv.add("job:1", "started", ttl=60)      # only if the key has no value
        kv.counter("visits").increment()        # other CRDTs: set, register, flag, map
        users = list(kv.scan("user:"))

The main entry points:

    connect, connect_async     create a blocking or asyncio client
    local                      start a ring on this machine
    kv.bucket, kv.with_options select another bucket, consistency level or timeout
    DynamoError                the base of all errors; check .maybe_applied after a failed write
    merge, Session, request    resolve conflicts and control which reads a write replaces
    dynamo.sim.Ring            a simulated ring for tests; requires `import dynamo.sim`

See help(dynamo.Client) for the methods and `dynamo --help` for the command line. The manual is in
this package's `docs` directory; start with tutorial.md.
"""

# Names are loaded when first used: `import dynamo` alone imports neither sockets nor a storage
# engine, and nodes do not pay for the client.

from __future__ import annotations

import os
import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any

from dynamo import _import_hooks

if TYPE_CHECKING:
    from dynamo.client import merge as merge
    from dynamo.client.api.aio import AsyncBucket, AsyncClient, connect_async
    from dynamo.client.api.batch import AsyncBatch, Batch
    from dynamo.client.api.blocking import Bucket, Client, connect
    from dynamo.client.api.range_iterators import AsyncRange, Range
    from dynamo.client.api.scan_iterators import AsyncScan, Scan
    from dynamo.client.api.watch_iterators import AsyncWatch, Watch
    from dynamo.client.calls.buckets import Properties
    from dynamo.client.calls.guarantees import Session
    from dynamo.client.calls.results import Entry, Results, Written
    from dynamo.client.calls.trace import Step, Trace
    from dynamo.client.causality.callers import in_request, request
    from dynamo.client.causality.context import AUTO, Context
    from dynamo.client.causality.webrequests import per_request
    from dynamo.client.deadlines import deadline
    from dynamo.client.encoding.codec import Codec
    from dynamo.client.encoding.number_keys import number_key
    from dynamo.client.errors import (
        AccessDenied,
        BadContext,
        BatchError,
        ClientClosed,
        ClientForked,
        CodecError,
        ConfigurationError,
        ConflictError,
        ConnectionFailed,
        ContextLost,
        DeadlineExceeded,
        DiskFull,
        DynamoError,
        KeyInvalid,
        KeyMissing,
        KeyTooLong,
        NotConverged,
        OperationError,
        Overloaded,
        Overtaken,
        PreconditionFailed,
        ProtocolError,
        QuorumTimeout,
        QuorumUnavailable,
        ScanUnavailable,
        StaleRead,
        TooManySiblings,
        ValueTooLarge,
        WrongRing,
        WrongType,
    )
    from dynamo.collector import Collector
    from dynamo.embedded.ring import local

    __version__: str

__all__ = [
    "AUTO",
    "AccessDenied",
    "AsyncBatch",
    "AsyncBucket",
    "AsyncClient",
    "AsyncRange",
    "AsyncScan",
    "AsyncWatch",
    "BadContext",
    "Batch",
    "BatchError",
    "Bucket",
    "Client",
    "ClientClosed",
    "ClientForked",
    "Codec",
    "CodecError",
    "Collector",
    "ConfigurationError",
    "ConflictError",
    "ConnectionFailed",
    "Context",
    "ContextLost",
    "DeadlineExceeded",
    "DiskFull",
    "DynamoError",
    "Entry",
    "KeyInvalid",
    "KeyMissing",
    "KeyTooLong",
    "NotConverged",
    "OperationError",
    "Overloaded",
    "Overtaken",
    "PreconditionFailed",
    "Properties",
    "ProtocolError",
    "QuorumTimeout",
    "QuorumUnavailable",
    "Range",
    "Results",
    "Scan",
    "ScanUnavailable",
    "Session",
    "StaleRead",
    "Step",
    "TooManySiblings",
    "Trace",
    "ValueTooLarge",
    "Watch",
    "Written",
    "WrongRing",
    "WrongType",
    "__version__",
    "connect",
    "connect_async",
    "deadline",
    "in_request",
    "local",
    "merge",
    "number_key",
    "per_request",
    "request",
]

_MODULES = {
    "AUTO": "dynamo.client.causality.context",
    "AsyncBatch": "dynamo.client.api.batch",
    "AsyncBucket": "dynamo.client.api.aio",
    "AsyncClient": "dynamo.client.api.aio",
    "AsyncRange": "dynamo.client.api.range_iterators",
    "AsyncScan": "dynamo.client.api.scan_iterators",
    "AsyncWatch": "dynamo.client.api.watch_iterators",
    "Batch": "dynamo.client.api.batch",
    "Bucket": "dynamo.client.api.blocking",
    "Client": "dynamo.client.api.blocking",
    "Codec": "dynamo.client.encoding.codec",
    "Collector": "dynamo.collector",
    "Context": "dynamo.client.causality.context",
    "Entry": "dynamo.client.calls.results",
    "Properties": "dynamo.client.calls.buckets",
    "Range": "dynamo.client.api.range_iterators",
    "Results": "dynamo.client.calls.results",
    "Scan": "dynamo.client.api.scan_iterators",
    "Session": "dynamo.client.calls.guarantees",
    "Step": "dynamo.client.calls.trace",
    "Trace": "dynamo.client.calls.trace",
    "Watch": "dynamo.client.api.watch_iterators",
    "Written": "dynamo.client.calls.results",
    "connect": "dynamo.client.api.blocking",
    "connect_async": "dynamo.client.api.aio",
    "deadline": "dynamo.client.deadlines",
    "in_request": "dynamo.client.causality.callers",
    "local": "dynamo.embedded.ring",
    "number_key": "dynamo.client.encoding.number_keys",
    "per_request": "dynamo.client.causality.webrequests",
    "request": "dynamo.client.causality.callers",
}


def __getattr__(name: str) -> Any:
    if name == "integrations":
        return import_module("dynamo.integrations")
    if name not in __all__:
        raise AttributeError(f"module 'dynamo' has no attribute {name!r}")
    if name == "__version__":
        value: Any = import_module("dynamo.core.version").VERSION
    elif name == "merge":
        value = import_module("dynamo.client.merge")
    else:  # an error, unless it is listed
        value = getattr(import_module(_MODULES.get(name, "dynamo.client.errors")), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted(__all__)


_import_hooks.install(sys.modules[__name__])

if os.environ.get("DYNAMO_COMPILED") == "0":
    import_module("dynamo.sources").prefer()
