"""The client library: a protocol engine without I/O, and blocking and asyncio drivers for it.

    api          the public classes: clients, buckets, scans, batches and CRDT handles
    drivers      socket I/O for the engine, from threads or an event loop
    watching     the logic of `watch`: long polls, rereads and version checks
    calls        the logic of each call, written once as a generator of requests (a "flow")
    causality    tracks read contexts, which determine the versions that a write replaces
    protocol     routing, retries and error reporting, with no socket, clock or thread
    encoding     serialization of Python values

All of these share the top-level modules, such as `errors`, `options`, `deadlines` and `merge`.

Start with `calls.operations` for get and put, and `protocol.engine` for failure handling. This file
imports nothing, so that the simulator can use the engine without loading the socket code.
"""

from __future__ import annotations

# Layers from top to bottom. Each may import from those after it.
PACKAGES = ("api", "drivers", "watching", "calls", "causality", "protocol", "encoding")
