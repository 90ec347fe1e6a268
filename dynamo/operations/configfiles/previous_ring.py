"""Reads what a directory holds of a ring before `dynamo config init` writes to it.

A missing data directory does not show that a ring is new, because it may be unmounted or on another
machine. A ring is new only if the directory has none of its files, or has every member's permit.
"""

from __future__ import annotations

import tomllib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

from dynamo.core.base.spaces import RING
from dynamo.operations.configfiles.addresses import Files
from dynamo.operations.configfiles.templates import ADMIN_FILE
from dynamo.osutil.textfile import EncodingError, read_text
from dynamo.server.security.key_generation import SECRET
from dynamo.server.startup.permit import USED_SUFFIX, permit_file
from dynamo.storage import StoreError
from dynamo.storage.engines import engine_of


class ExistingNode(NamedTuple):
    """What an existing configuration file says about its node."""

    file: Path
    sections: dict[str, Any]
    name: str
    data_dir: Path
    zones: dict[str, str]  # of each member that it lists

    @property
    def has_data(self) -> bool:
        return engine_of(self.data_dir) is not None


class PreviousRing(NamedTuple):
    """What the files in a directory show of the ring that is about to be configured."""

    nodes: list[ExistingNode]  # those whose files or names will be used again
    permits: list[Path]  # of these nodes and their members, including those marked as used
    evidence: Path | None  # a file of a ring that may have started; None if the ring is new
    is_unauthenticated: bool  # it may have started, and has no access keys


def read_previous(files: Files) -> PreviousRing:
    """Examine the directory to which the files of these initial members will be written."""
    directory, paths = next(iter(files)).parent, {x["name"]: file for file, x in files.items()}
    everyone = [*existing_nodes(directory)]
    nodes = [node for node in everyone if node.file in files or node.name in paths]
    known = paths | {node.name: node.file for node in everyone}
    groups = [_member_permits(node, known) for node in nodes] or [[*map(permit_file, files)]]
    unused = {*chain(*groups, map(permit_file, files))}
    permits = [*filter(Path.exists, unused | {file.with_suffix(USED_SUFFIX) for file in unused})]
    data_dirs = [*(node.data_dir for node in nodes), *(directory / name for name in paths)]
    stores = [path for path in data_dirs if engine_of(path)]
    traces = [*stores, *(node.file for node in nodes), *key_files(directory, paths)]
    evidence = next(filter(Path.exists, traces), None)
    is_unstarted = not stores and any(group and {*group} <= {*permits} for group in groups)
    if is_unstarted:
        evidence = None
    # A ring in memory keeps its permits, so it may have started although it counts as new.
    started = [x for x in nodes if evidence or x.sections["node"].get("durability") == "memory"]
    if started:
        has_keys = any(node.sections["node"].get("key_file") for node in started)
    else:
        has_keys = not any(map(_is_unauthenticated, stores))
    return PreviousRing(nodes, permits, evidence, not has_keys)


def key_files(directory: Path, names: Iterable[str]) -> list[Path]:
    """Return the paths of a ring's secret, its admin key and the access keys of these nodes."""
    return [directory / name for name in (SECRET, ADMIN_FILE, *(f"{x}.key" for x in names))]


def existing_nodes(directory: Path) -> Iterator[ExistingNode]:
    """Read the files leniently, because their keys or secret may be on another machine."""
    invalid = (tomllib.TOMLDecodeError, EncodingError, KeyError, TypeError, AttributeError)
    for file in sorted(filter(Path.is_file, directory.glob("*.toml"))):
        with suppress(OSError, *invalid):
            sections = tomllib.loads(read_text(file))
            node = sections["node"]
            data_dir = file.resolve().parent / (node.get("data_dir") or node["name"])
            zones = {str(x["name"]): str(x.get("zone", "")) for x in sections.get("members", [])}
            yield ExistingNode(file, sections, str(node["name"]), data_dir, zones)


def _member_permits(node: ExistingNode, files: dict[str, Path]) -> list[Path]:
    """Return the permit's path for each member that a node lists. `files` are by node name."""
    files = files | {node.name: node.file}
    return [permit_file(files.get(x, node.file.with_name(f"{x}.toml"))) for x in node.zones]


def _is_unauthenticated(data_dir: Path) -> bool:
    from dynamo.storage.offline import read_space

    try:
        return not any(key.startswith(b"k/") for key in read_space(data_dir, RING)[1])
    except StoreError:
        return False
