"""A disk failure is reported to the next process even if that process has another /dev/shm.

All processes share the boot id, the page cache and the data's file system, as containers on one
host do. A node that misses the report can reuse a dot (see tests/storage/test_failing_disks.py).
"""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.nemesis.machines import build_shim
from tests.support.hosts.mounts import run_with_private_mounts
from tests.support.plugins.engines import on_each_engine

pytestmark = [pytest.mark.thorough, on_each_engine]

# Prints whether the previous run may have lost writes, then ends this run as its argument says.
RUN = """
import errno, os, struct, sys
from pathlib import Path
from dynamo.storage import StoreFailed, open_store, runs

ending, folder = sys.argv[1], Path(sys.argv[2]).parent
store = open_store(folder / "data", "fsync", "ring", "n1")
print(store.may_have_lost_unsynced, store.unclean, store.get(0, b"confirmed"), flush=True)
store.put(0, b"confirmed", b"1")
store.commit()
store.put(0, b"unsynced", b"1")
store.write()
if ending == "close":
    store.close()
elif ending == "fail":
    # The disk rejects the marker file too.
    (folder / "data" / runs.FAILURE_MARKER).symlink_to("missing/file")
    with open(folder / "faults", "r+b") as faults:
        faults.write(struct.pack("qq", 0, errno.EIO))
    try:
        store.commit()
        sys.exit("the sync did not fail")
    except StoreFailed:
        (folder / "data" / runs.FAILURE_MARKER).unlink()
    with open(folder / "faults", "r+b") as faults:
        faults.write(bytes(16))
os._exit(0)
"""

NEW_SHM = "mount -t tmpfs none /dev/shm"
FULL_SHM = "mount -t tmpfs -o nr_inodes=2 none /dev/shm"  # room for one file
NO_SHM = "mount -t tmpfs -o ro none /dev/shm"
NO_LINUX = "mount -t tmpfs none /sys; mount -t tmpfs none /dev; mount -t tmpfs none /proc"
# Name -> the commands before the first run and between the runs.
RESTARTS = {
    "same shared memory": (NEW_SHM, "mount --bind /dev/shm /dev/shm"),
    "new shared memory": (NEW_SHM, f"umount /dev/shm; {NEW_SHM}"),
    "emptied shared memory": (NEW_SHM, "rm /dev/shm/dynamo-*"),
    "full shared memory": (FULL_SHM, "true"),
    "read-only shared memory": (NO_SHM, "true"),
    "no /dev/shm, /proc or /sys": (NO_LINUX, "true"),
}


@pytest.fixture(scope="module")
def shim(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_shim(tmp_path_factory.mktemp("shim")) or pytest.skip("needs a C compiler")


@pytest.mark.parametrize(
    ("ending", "restart", "suspected"),
    [
        ("fail", "same shared memory", True),
        ("fail", "new shared memory", True),
        ("fail", "emptied shared memory", True),
        ("fail", "full shared memory", True),
        ("fail", "read-only shared memory", True),
        ("crash", "same shared memory", False),
        ("crash", "new shared memory", True),
        ("crash", "no /dev/shm, /proc or /sys", True),
        ("close", "new shared memory", False),
        ("close", "no /dev/shm, /proc or /sys", False),
    ],
)
def test_unsynced_writes_are_suspect_unless_a_disk_failure_is_ruled_out(
    ending: str, restart: str, suspected: bool, shim: Path, tmp_path: Path
) -> None:
    (tmp_path / "faults").write_bytes(bytes(16) + b"\xff" * 8 + bytes(32))  # see shim.c
    before, between = RESTARTS[restart]
    first, second = (f'LD_PRELOAD="$1" "$2" -c "$3" {x} "$4"' for x in (ending, "close"))
    script = f"{before}; {first}; {between}; {second}"
    output = run_with_private_mounts(script, shim, sys.executable, RUN, tmp_path / "node.toml")
    assert output.splitlines() == ["False False None", f"{suspected} False b'1'"]
