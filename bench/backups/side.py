"""Takes the backups of the suite with the checkout on PYTHONPATH, and prints their costs."""

from __future__ import annotations

import json
import os
import random
import resource
import subprocess
import sys
import time
from collections.abc import Sequence
from itertools import batched
from pathlib import Path
from typing import Any

import psutil

import dynamo

BATCH, KEEP = 500, 7


def write(ring: Any, numbers: Sequence[int], size: int) -> None:
    with ring.client(timeout=120, w="all") as kv:
        for batch in batched(numbers, BATCH, strict=False):
            kv.put_many({f"k{x}": os.urandom(size) for x in batch}).check()


def command(*words: object) -> dict[str, Any]:
    argv = [sys.executable, "-P", "-m", "dynamo", *map(str, words), "--json"]
    done = subprocess.run(argv, stdout=subprocess.PIPE, text=True)
    if done.returncode:
        sys.exit(f"`dynamo {words[0]}` exited with {done.returncode}: {done.stdout}")
    return dict(json.loads(done.stdout))


def cpu_s() -> tuple[float, float]:
    """The CPU time of the finished commands, and that of the nodes."""
    commands = resource.getrusage(resource.RUSAGE_CHILDREN)
    nodes = sum(sum(x.cpu_times()[:4]) for x in psutil.Process().children(recursive=True))
    return commands.ru_utime + commands.ru_stime, nodes


def files_of(directory: Path) -> dict[str, int]:
    """The size of each file of a backup, by its suffix and checksum."""
    notes = [json.loads(file.read_text()) for file in directory.glob("*/backup.json")]
    files = [file for note in notes for file in note["files"].items()]
    return {f"{Path(name).suffix} {file['sha256']}": file["bytes"] for name, file in files}


def night(ring: Any, directory: Path, known: set[str]) -> dict[str, float]:
    before, began = cpu_s(), time.monotonic()
    result = command("backup", directory, "--fetch", "--keep", KEEP, "--url", ring.url)
    seconds, after = time.monotonic() - began, cpu_s()
    total, files = sum(note["bytes"] for note in result["nodes"]), files_of(directory)
    new = sum(size for x, size in files.items() if x.startswith(".sst") and x not in known)
    known |= {*files}
    return {
        "bytes": total,
        "new_bytes": new,
        "transferred_bytes": result["transferred_bytes"],
        "command_cpu_s": after[0] - before[0],
        "nodes_cpu_s": after[1] - before[1],
        "seconds": seconds,
    }


def main(given: dict[str, Any]) -> None:
    folder, keys, size = Path(given["folder"]), given["keys"], given["size"]
    rng, nights, known = random.Random(given["saved"]), [], set[str]()
    is_new = not (folder / "ring").exists()
    with dynamo.local(nodes=3, path=folder / "ring", engine="rocksdb", auth=False) as ring:
        if is_new:
            write(ring, range(keys), size)
        for number in range(given["nights"] + 1):
            if number:
                write(ring, rng.sample(range(keys), max(1, round(keys * given["changed"]))), size)
            last = folder / given["saved"] / str(number)
            nights.append(night(ring, last, known))
            print(f"{given['saved']}, backup {number}: {nights[-1]}", file=sys.stderr)
    if given["saved"] == "this":
        found = sum(bucket["keys"] for bucket in command("verify", last)["buckets"])
        if found != keys:
            sys.exit(f"the last backup has {found:,} of {keys:,} keys")
    print(json.dumps({"module": dynamo.__file__, "nights": nights}))


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
