"""A pytest plugin for `.ci/compiled`, which runs the compiled client in the tests' own process.

It must be loaded with `-p`, before `dynamo.testing` selects the sources.
"""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

import dynamo.client.protocol.engine
from dynamo import sources


def pytest_sessionstart() -> None:
    """Refuse to run unless both the client and a node run compiled modules."""
    if dynamo.client.protocol.engine.__name__ not in sources.compiled():
        raise pytest.UsageError("the client is not compiled")
    with dynamo.local(nodes=1, durability="memory") as ring:
        command = [sys.executable, "-m", "dynamo", "status", "--json", "--url", ring.url]
        (node,) = json.loads(subprocess.run(command, stdout=subprocess.PIPE).stdout)["nodes"]
    if not node["build"].endswith("-compiled"):
        raise pytest.UsageError(f"the node's build is {node['build']}, which is not compiled")
