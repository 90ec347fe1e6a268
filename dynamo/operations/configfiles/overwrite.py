"""Writes the files of `dynamo config init` without harming a ring that already exists."""

from __future__ import annotations

import os
import tomllib
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import count, filterfalse
from pathlib import Path

from dynamo.admin.connection import AdminConnection
from dynamo.admin.consequences import Risk
from dynamo.admin.errors import Refused
from dynamo.admin.output_files import CONFIGURATION, refuse_protected
from dynamo.client.formatting import join_words
from dynamo.operations.configfiles.previous_ring import existing_nodes
from dynamo.osutil.file_owners import check_links
from dynamo.osutil.fsync import make_directory, write_synced, write_user_file
from dynamo.osutil.textfile import read_text
from dynamo.server.config import ConfigError, Settings, load


def refuse_existing(files: list[Path], force: bool) -> None:
    there = [str(file) for file in files if file.exists()]
    if there and not force:
        verb = "exists" if len(there) == 1 else "exist"
        raise Refused(
            f"{join_words(there)} already {verb} and may belong to a node with data",
            hint="Choose another directory, or overwrite with --force",
            code="already_exists",
        )


@contextmanager
def undoing_on_failure(directory: Path, files: Iterable[Path]) -> Iterator[ExitStack]:
    """Create a directory. If the block fails, remove it and those of `files` that are new."""
    with ExitStack() as undo:
        if not directory.exists():
            make_directory(directory, 0o777)
            undo.callback(_remove_if_empty, directory)
        for file in filterfalse(os.path.lexists, files):
            undo.callback(file.unlink, missing_ok=True)
        yield undo
        undo.pop_all()


def _remove_if_empty(directory: Path) -> None:
    with suppress(OSError):
        directory.rmdir()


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


def report_changed_settings(connection: AdminConnection, texts: dict[Path, str]) -> None:
    """Report the risk of changing the file of a node that has data on this machine."""
    for node in existing_nodes(next(iter(texts)).parent):
        is_changed = node.file in texts and node.sections != tomllib.loads(texts[node.file])
        if node.has_data and is_changed:
            effect = f"this changes the settings of {node.name}, which may then fail to rejoin"
            way_back = "To undo it, repeat the original `config init` and any edits of its files"
            connection.accept_risk(Risk(f"{effect} its ring", way_back))
            return
