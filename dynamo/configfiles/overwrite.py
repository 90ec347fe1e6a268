"""Writes the files of `dynamo config init` without harming a ring that already exists."""

from __future__ import annotations

import os
import tomllib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import count, filterfalse
from pathlib import Path
from typing import Any, NamedTuple

from dynamo.admin import suggest
from dynamo.admin.connection import AdminConnection
from dynamo.admin.consequences import Risk, unsafe
from dynamo.admin.errors import Refused
from dynamo.admin.output_files import CONFIGURATION, refuse_protected
from dynamo.client.formatting import join_words
from dynamo.configfiles.running_ring import of_other_rings
from dynamo.net.tcp_probe import OPEN, probe_ports
from dynamo.osutil.file_owners import check_links
from dynamo.osutil.fsync import write_synced, write_user_file
from dynamo.osutil.textfile import EncodingError, read_text
from dynamo.server.config import ConfigError, Settings, load
from dynamo.server.security.initial_keys import is_loopback
from dynamo.server.security.key_generation import SECRET
from dynamo.storage.engines import engine_of

PROBE_S = 1.0


class _ExistingNode(NamedTuple):
    """What an existing configuration file says about its node."""

    file: Path
    sections: dict[str, Any]
    name: str
    has_data: bool  # on this machine
    members: set[tuple[str, str, int]]  # the name, zone and weight of each
    addresses: list[str]


def refuse_existing(files: list[Path], force: bool) -> None:
    there = [str(file) for file in files if file.exists()]
    if there and not force:
        verb = "exists" if len(there) == 1 else "exist"
        raise Refused(
            f"{join_words(there)} already {verb} and may belong to a node with data",
            hint="Choose another directory, or overwrite with --force",
            code="already_exists",
        )


def save(connection: AdminConnection, texts: dict[Path, str], key_files: list[Path]) -> Settings:
    """Write all files or none, and return the first one's settings."""
    with removing_on_failure(next(iter(texts)).parent, key_files):
        settings = validate(texts)
        check_existing_ring(connection, texts, settings, key_files)
        write_all(texts)
    return settings


@contextmanager
def removing_on_failure(directory: Path, key_files: list[Path]) -> Iterator[None]:
    """Remove newly generated key files if the block fails, and the directory if it is empty."""
    try:
        yield
    except BaseException:
        for file in key_files:
            file.unlink()
        with suppress(OSError):
            directory.rmdir()
        raise


def validate(texts: dict[Path, str]) -> Settings:
    """Load a draft of each file, and return the settings of the first. Raises ConfigError."""
    settings = []
    for file, text in texts.items():
        draft = file.with_name(f"{file.name}.{os.urandom(4).hex()}.draft")
        try:
            write_synced(draft, text)
            settings.append(load(draft, {}, make=False))
        except ConfigError as error:
            raise ConfigError(str(error).replace(draft.name, file.name)) from None
        finally:
            draft.unlink(missing_ok=True)
    return settings[0]


def write_all(texts: dict[Path, str]) -> None:
    """Write all files. After a failure, put back those that were written."""
    for file in texts:
        refuse_protected(file, may_be=CONFIGURATION)
    with ExitStack() as undo:
        for file, text in texts.items():
            if not os.path.lexists(file):
                undo.callback(file.unlink, missing_ok=True)
            elif file.is_file():
                check_links(file)
                undo.callback(file.write_bytes, file.read_bytes())
            write_user_file(file, text)
        undo.pop_all()


def write_all_and_keep(texts: dict[Path, str]) -> list[Path]:
    """Like `write_all`, but first copy each existing file. Return the copies."""
    copies = {}
    for file in filter(Path.exists, texts):
        names = (file.with_name(f"{file.name}.before-{number}") for number in count(1))
        copies[next(filterfalse(os.path.lexists, names))] = read_text(file)
    write_all(copies | texts)
    return [*copies]


def check_existing_ring(
    connection: AdminConnection, texts: dict[Path, str], new: Settings, new_keys: list[Path]
) -> None:
    """Refuse another member list for a ring that exists, and report other changed settings.

    New nodes would compute other replicas from that list, and take partitions without their data.
    """
    members = {(x.name, x.zone, x.weight) for x in new.members}
    names, directory = {x.name for x in new.members}, next(iter(texts)).parent
    nodes = [x for x in _existing_nodes(directory) if x.file in texts or x.name in names]
    if others := [node for node in nodes if node.members != members]:
        _refuse_if_in_use(connection, others, new_keys)
    for node in nodes:
        is_changed = node.file in texts and node.sections != tomllib.loads(texts[node.file])
        if node.has_data and is_changed:
            effect = f"this changes the settings of {node.name}, which may then fail to rejoin"
            way_back = "To undo it, repeat the original `config init` and any edits of its files"
            connection.accept_risk(Risk(f"{effect} its ring", way_back))
            return


def _refuse_if_in_use(
    connection: AdminConnection, nodes: list[_ExistingNode], new_keys: list[Path]
) -> None:
    evidence = [f"{node.name} has data" for node in nodes if node.has_data]
    others: set[str] = set()
    if not evidence:
        probes = probe_ports({x: x for node in nodes for x in node.addresses}, PROBE_S)
        if opened := [address for address, state in probes.items() if state == OPEN]:
            secret = _secret_file(nodes[0], new_keys)
            has_keys = bool(nodes[0].sections["node"].get("key_file"))
            others = of_other_rings(opened, secret, has_keys)
        evidence = [f"{address} responds" for address in opened if address not in others]
    if evidence:
        join = suggest.command("config init", join=nodes[0].file)
        raise unsafe(
            f"the ring of {nodes[0].file} exists ({evidence[0]}), and another list of members "
            "would change its replicas without moving their data",
            f"To add nodes, run `{join}`. For a new ring, choose another directory",
        )
    # On another machine, the secret may have been replaced since these files were copied there.
    if remote := sorted(x for x in others if not is_loopback(x.rpartition(":")[0])):
        effect = (
            f"a ring with another secret responds at {remote[0]}. If it was started from "
            f"{nodes[0].file}, the new files would change its replicas without moving their data"
        )
        connection.accept_risk(Risk(effect, "In that case, do not copy them to its hosts"))


def _secret_file(node: _ExistingNode, new_keys: list[Path]) -> Path | None:
    """Return a node's secret file, unless it is missing or was generated by this command."""
    name = node.sections.get("cluster", {}).get("secret_file", SECRET)
    file = (node.file.resolve().parent / name).resolve()
    return file if file.exists() and file not in map(Path.resolve, new_keys) else None


def _existing_nodes(directory: Path) -> Iterator[_ExistingNode]:
    """Read the files leniently, because their keys or secret may be on another machine."""
    invalid = (tomllib.TOMLDecodeError, EncodingError, KeyError, TypeError, AttributeError)
    for file in sorted(filter(Path.is_file, directory.glob("*.toml"))):
        with suppress(OSError, *invalid):
            sections = tomllib.loads(read_text(file))
            node, listed = sections["node"], sections.get("members", [])
            data_dir = file.resolve().parent / (node.get("data_dir") or node["name"])
            yield _ExistingNode(
                file,
                sections,
                str(node["name"]),
                engine_of(data_dir) is not None,
                {(x["name"], x.get("zone", ""), x.get("weight", 1)) for x in listed},
                [x["client"] for x in (node, *listed) if _has_port(x.get("client", ""))],
            )


def _has_port(address: str) -> bool:
    host, _, port = address.rpartition(":")
    return bool(host) and port.isdecimal() and int(port) < 1 << 16
