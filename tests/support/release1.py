"""Data files and messages from the first release, which current nodes must still understand.

    python -m tests.support.release1    regenerate both files; needs the git history

`release1.tar.xz`    the directory of a four-node ring in which one node missed several writes;
                     WRITTEN lists its contents, and `test_upgrade` opens it
`release1.json`      one frame for each message type that a small ring sends, for `test_versions`
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

PACKED = Path(__file__).with_name("release1.tar.xz")
FRAMES = Path(__file__).with_name("release1.json")
FIRST_RELEASE = "dc8aabc"  # every later release supports its programs and data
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

SEND = """
import json, sys
import msgspec
from hand import Hand
from dynamo.core import messages as m
from dynamo.core.convergent import COUNTER, INCREMENT

asked = []

class Ring(Hand):
    def _ask(self, via, message, ms):
        asked.append(message)
        return super()._ask(via, message, ms)

def tell(what, **body):
    message = (m.CHANGE, 2, 1_000, what, msgspec.json.encode(body))
    asked.append(message)
    for to, sent in hand.nodes[a].step(hand.now, [(b"people", message, hand.now)], 9_000):
        if to == b"people":
            answer = sent
        else:
            hand._send(a, to, sent)
    assert answer[2] == 1, answer
    return msgspec.json.decode(answer[3])

hand, frames = Ring(4, gossip_ms=50, exchange_ms=200), {}
a, b, home = hand.owners()
outside = next(name for name in hand.names if name not in (a, b, home))
for via in hand.names:
    hand.put(via, f"by {via}")
    hand.get(via)
hand.update(a, COUNTER, [[], INCREMENT, 1], put_id="p1", key="hits")
hand.kill(home)
hand.run(400)
hand.put(outside, "one", mode=m.BLIND)
hand.put(a, "two", mode=m.BLIND, attempt=1)
hand.delete(a, "gone", key="hits2")
hand.wipe(home)
hand.start(home)
hand.run(2_000)
tell("stage", verb="leave", node=outside)
tell("commit", plan=tell("plan")["plan"])
hand.run(6_000)
for src, _, message in hand.sent:
    frames.setdefault(m.NAMES[message[0]], (src, message))
for message in (*asked, *hand.replies):
    frames.setdefault(m.NAMES[message[0]], ("n1", message))
json.dump(
    {name: m.encode_frame(b"cluster1", src, 3, 1234, [x]).hex() for name, (src, x) in
     sorted(frames.items())},
    sys.stdout, indent=0,
)
"""


def write(environment: dict[str, str], data: Path) -> None:
    """Store WRITTEN in a new ring at `data`, using the release that `environment` selects."""
    path = {"PYTHONPATH": f"{environment['PYTHONPATH']}:{PACKED.parent}"}
    subprocess.run([sys.executable, "-c", WRITE, str(data)], env=environment | path, check=True)


def make() -> None:
    from tests.support.releases import code_of, environment

    with tempfile.TemporaryDirectory() as folder:
        code = shutil.copytree(code_of(FIRST_RELEASE), Path(folder) / "code")
        data = Path(folder) / "ring"
        hand = ["git", "-C", str(PACKED.parent), "show", f"{FIRST_RELEASE}:tests/hand.py"]
        (code / "hand.py").write_bytes(subprocess.check_output(hand))  # matches that release
        write(environment(code), data)
        command = [sys.executable, "-c", SEND]
        sent = subprocess.run(
            command, env=environment(code), check=True, text=True, stdout=subprocess.PIPE
        )
        FRAMES.write_text(sent.stdout + "\n")
        with tarfile.open(PACKED, "w:xz") as packed:
            packed.add(data, "ring", filter=_worth_keeping)
    for path in (PACKED, FRAMES):
        print(f"{path.name}: {path.stat().st_size:,} bytes")


def _worth_keeping(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
    """Exclude diagnostic logs and PID files, which are meaningless on another machine."""
    name = Path(entry.name).name
    if name == "pid" or name.startswith("LOG") or (name.endswith(".log") and not name[0].isdigit()):
        return None
    entry.uid = entry.gid = 0
    entry.uname = entry.gname = ""
    return entry


if __name__ == "__main__":
    make()
