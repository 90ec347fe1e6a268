"""Regenerate the data files and messages of the first release. This needs the git history.

python -m tests.tools.generate_release1    rewrites both files in tests/support/builds
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from tests.support.builds.release1 import FIRST_RELEASE, FRAMES, PACKED, write
from tests.support.builds.releases import code_of, environment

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


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        code = shutil.copytree(code_of(FIRST_RELEASE), Path(folder) / "code")
        data = Path(folder) / "ring"
        show = ["git", "-C", str(PACKED.parent), "show", f"{FIRST_RELEASE}:tests/hand.py"]
        (code / "hand.py").write_bytes(subprocess.check_output(show))  # matches that release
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
    main()
