"""Embedded mode: `dynamo.local` runs a ring of node processes on this machine.

Start with `ring` (the public operations), then `lifecycle` (opening, sharing and closing) and
`supervisor` (restarting crashed nodes). Tests and benchmarks run single nodes with `processes`.
`read_cache` and `caching_driver` implement `client(cache=True)`. Commands find a running ring
with `locate`.
The package is not named `local`, because that would shadow the function.
"""

from __future__ import annotations

import os
from importlib.util import find_spec

from dynamo.client.errors import ConfigurationError

if not hasattr(os, "register_at_fork") or find_spec("fcntl") is None:
    raise ConfigurationError(
        "dynamo.local requires Linux or another POSIX system",
        hint="Run the nodes on Linux and use dynamo.connect, or use dynamo.testing.FakeClient",
    )
