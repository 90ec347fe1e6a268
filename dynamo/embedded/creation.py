"""Decides whether a directory without data gets a new ring, and lets its nodes create one.

It does unless a ring has been there, whose data is then lost or not mounted. The permits are the
first files of a new ring, and each node deletes its own once it has stored the ring. While one is
left, the other files are therefore those of an interrupted creation, which is repeated.
"""

from __future__ import annotations

import shlex
import tomllib
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from dynamo.client.errors import ConfigurationError
from dynamo.embedded import access_keys
from dynamo.embedded.copies import LOCATION_FILE
from dynamo.embedded.data_checks import DATA, node_directories
from dynamo.osutil.file_owners import check_links
from dynamo.osutil.fsync import make_directory
from dynamo.server.startup import permit

CONFIG = "node.toml"


def permit_new_ring(path: Path, founders: Sequence[str]) -> None:
    """Let `founders` create a ring. Raises ConfigurationError if the directory has held one."""
    unused = list(path.glob(f"*/{permit.permit_file(Path(CONFIG))}"))
    is_new = bool(unused) or not _ring_files(path) or _was_in_memory(path)
    if (path / "ring.json").exists() or not is_new:
        raise lost_ring_error(path)
    for name in founders:
        check_links(path / name)
        make_directory(path / name)
    permit.issue(path / name / CONFIG for name in founders)
    for file in unused:
        if file.parent.name not in founders:  # the interrupted ring had more nodes
            file.unlink()


def _ring_files(path: Path) -> list[Path]:
    names = "ring.json", LOCATION_FILE, *access_keys.PRIVATE_FILES
    return [path / name for name in names if (path / name).exists()] + node_directories(path)


def lost_ring_error(path: Path) -> ConfigurationError:
    """Return the error for a directory whose ring has lost the data of every node."""
    return ConfigurationError(
        f"{path} holds a ring, but none of its nodes has data in NODE/{DATA}",
        hint="Mount or restore the data. To start an empty ring instead, use another path, or "
        f"run: rm -r {shlex.join(map(str, _ring_files(path)))}",
    )


def _was_in_memory(path: Path) -> bool:
    with suppress(OSError, ValueError, KeyError):
        settings = tomllib.loads((path / "n1" / CONFIG).read_text("utf-8"))
        return bool(settings["node"]["durability"] == "memory")
    return False
