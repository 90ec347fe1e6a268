"""Keeps the output of a command from replacing a file by accident (see `consequences`).

Access keys, secrets and configuration files are recognised by their contents, so neither their name
nor a link matters. The other files of a node are recognised by their directory.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from dynamo.admin.consequences import OVERWRITE, Risk, unsafe
from dynamo.osutil.file_owners import check_links
from dynamo.osutil.fsync import write_synced, write_user_file
from dynamo.osutil.textfile import decode_text

CONFIGURATION = "a node's configuration file"
EXPORT_START = b'{"bucket":'
HEAD_BYTES = 1 << 16
_KINDS = {
    "a private key": re.compile(r"^-----BEGIN [A-Z ]*PRIVATE KEY-----", re.MULTILINE),
    "a file of gateway tokens": re.compile(r"^ *[\w.~+/=-]{32,}[ \t]+(-|.*\.key)$", re.MULTILINE),
    "a gateway's token": re.compile(r"\Adynamo_[0-9a-f]{64}$"),
    CONFIGURATION: re.compile(
        r"^[ \t]*(\[ *node *\]|\[\[ *members *\]\]|node\.name *=|DYNAMO_NODE_NAME=)", re.MULTILINE
    ),
}
# A directory that has all the files of one entry belongs to a node.
_DIRECTORIES = {
    "a node's data directory": (("LOCK", "CURRENT"), ("ENGINE", "place")),
    "a node's backup": (("backup.json", "data"),),
    "an embedded ring": (("node.toml", "../ring.json"), ("lock", "../ring.json")),
}
_DEPTH = 3  # of a node's files below such a directory
_NODE_FILE_NAMES = re.compile(r".+\.seeds|\..+-\d+\.pid|ring\.place")  # outside those directories
_OUTPUT_SUFFIXES = {".jsonl", ".gz", ".partial", ".svg"}  # no node has such files


def refuse_protected(path: Path, may_be: str = "") -> None:
    """Raise Refused for an access key, a secret or a node's file, unless `may_be` is its kind."""
    if not os.path.isfile(path):
        return
    head = b""
    with suppress(OSError), path.open("rb") as file:
        head = file.read(HEAD_BYTES)
    if head.startswith(EXPORT_START):
        return
    kind = _kind_by_contents(head) or _kind_by_location(path.resolve())
    if kind and kind != may_be:
        raise unsafe(f"{path} is {kind}, so it was not replaced", "Choose another file")


def replacement_risk(path: Path, why: str = "") -> Risk | None:
    """Return the risk of replacing `path`, if it has any contents. Raises Refused."""
    refuse_protected(path)
    if not os.path.isfile(path) or not path.stat().st_size:
        return None
    effect = f"this replaces {path}{why and f', which {why}'}"
    return Risk(effect, "That cannot be undone: to keep the file, choose another name", OVERWRITE)


def check_output(path: Path, accept_risk: Callable[[Risk], None]) -> None:
    """Refuse to replace a protected file, and report the risk of replacing any other."""
    if risk := replacement_risk(path):
        accept_risk(risk)


def write_output(path: Path, text: str) -> None:
    """Write a file that has passed `check_output`.

    A file with further hard links gets a new inode, because another of its names may be a node's.
    """
    if path.is_file() and path.stat().st_nlink > 1:
        check_links(path)
        write_synced(path.resolve(), text)
    else:
        write_user_file(path, text)


def _kind_by_contents(head: bytes) -> str:
    try:
        text = decode_text(head)
    except ValueError:
        text = head.decode("latin-1")
    match _json_value(text):
        case {"public": str(public), "secret": str()} if len(public) == 40:
            return "an access key"
        case {"id": str(), "secret": str(secret)} if re.fullmatch("[0-9a-fA-F]{32,}", secret):
            return "a ring's secret"
    return next((kind for kind, pattern in _KINDS.items() if pattern.search(text)), "")


def _json_value(text: str) -> object:
    """Return the JSON value that a text begins with, or None."""
    with suppress(ValueError, RecursionError):
        return json.JSONDecoder().raw_decode(text.lstrip())[0]
    return None


def _kind_by_location(path: Path) -> str:
    is_layout = path.name == "ring.json" and os.path.exists(path.with_name("cluster.secret"))
    if is_layout or _NODE_FILE_NAMES.fullmatch(path.name):
        return "a node's file"
    if _OUTPUT_SUFFIXES.intersection(path.suffixes):
        return ""
    for directory in path.parents[:_DEPTH]:
        for kind, signs in _DIRECTORIES.items():
            if any(all(os.path.exists(directory / name) for name in names) for names in signs):
                return f"a file in {kind}"
    return ""
