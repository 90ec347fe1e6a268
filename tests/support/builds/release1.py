"""Data files and messages from the first release, which current nodes must still understand.

`release1.tar.xz`    the directory of a four-node ring in which one node missed several writes;
                     WRITTEN lists its contents, and `test_stored_data` opens it
`release1.json`      one frame for each message type that a small ring sends, for `test_versions`

`python -m tests.tools.generate_release1` writes both files.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

PACKED = Path(__file__).with_name("release1.tar.xz")
FRAMES = Path(__file__).with_name("release1.json")
FIRST_RELEASE = "dc8aabc"  # every later release opens its data
AGES_S = 50 * 365 * 86_400  # a TTL that will not expire while the test is in use
# The sorted values that a read returns, by bucket and key.
WRITTEN = {
    "default": {
        "plain": [{"name": "Ada", "born": 1815}],
        "bytes": [b"\x00\xff"],
        "over": ["second"],
        "ends": ["in fifty years"],
        "siblings": ["left", "right"],
        "deleted": [],
        "missed": ["n3 was away"],
        "gone while away": [],
    },
    "last": {"who": ["the latest"]},
}
COUNTERS = {"hits": 42, "missed hits": 7}
TAGS = {"tea", "jam"}
PROPERTIES = {"conflicts": "newest", "w": "all"}

WRITE = """
import sys, time, dynamo
from release1 import AGES_S, PROPERTIES

with dynamo.local(nodes=4, path=sys.argv[1], partitions=8) as ring:
    kv = ring.client()
    kv["plain"] = {"name": "Ada", "born": 1815}
    kv["bytes"] = b"\\x00\\xff"
    kv["over"] = "first"
    kv["over"] = "second"
    kv.put("ends", "in fifty years", ttl=AGES_S)
    for value in ("left", "right"):
        kv.put("siblings", value, context=None)
    for key in ("deleted", "gone while away"):
        kv[key] = "was here"
    del kv["deleted"]
    kv.counter("hits").increment(40)
    kv.set("tags").add("tea")
    kv.set("tags").add("milk")
    last = kv.bucket("last")
    last.set_properties(**PROPERTIES)
    last["who"] = "somebody"
    last["who"] = "the latest"
    ring.wait_converged()
    ring.stop("n3")
    kv["missed"] = "n3 was away"
    del kv["gone while away"]
    kv.counter("hits").increment(2)
    kv.counter("missed hits").increment(7)
    kv.set("tags").add("jam")
    kv.set("tags").discard("milk")
    assert kv.counter("hits").value == 42
    deadline = time.monotonic() + 20
    while not ring.status()["hints"]:  # they are written when the answer has gone
        assert time.monotonic() < deadline
        time.sleep(0.1)
"""


def write(environment: dict[str, str], data: Path) -> None:
    """Store WRITTEN in a new ring at `data`, using the release that `environment` selects."""
    path = {"PYTHONPATH": f"{environment['PYTHONPATH']}:{PACKED.parent}"}
    subprocess.run([sys.executable, "-c", WRITE, str(data)], env=environment | path, check=True)
