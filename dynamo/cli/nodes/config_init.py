"""Passes the options of `dynamo config init` to `configfiles`, and prints the results."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import click

from dynamo.cli.common.nearby import is_free
from dynamo.cli.common.platforms import require_posix
from dynamo.cli.common.shared import Shell
from dynamo.cli.nodes import config_steps
from dynamo.client.formatting import join_words
from dynamo.operations.configfiles import joining, members, new_ring
from dynamo.operations.configfiles.addresses import Files, PlacementError, port_of
from dynamo.operations.configfiles.host_zones import layout_warnings

SCATTER_WIDTH = 4  # for --nodes-per-host; measured in docs/reference/performance.md


def write(
    shell: Shell,
    directory: Path,
    force: bool,
    hosts: list[str],
    auth: bool | None,
    *,
    limits_width: bool = False,
    **options: Any,
) -> None:
    """Configure a new ring, then print the next steps."""
    with _usage_errors():
        ring = new_ring.write_new_ring(shell.connection, directory, force, hosts, auth, **options)
    width = SCATTER_WIDTH if limits_width and len(hosts) > SCATTER_WIDTH + 1 else 0
    warnings = layout_warnings(ring.settings.members, new_ring.COPIES)
    _warn_of_ports(shell, ring.files)
    config_steps.print_ring(shell, ring, width, warnings)


def write_copy(shell: Shell, directory: Path, backup: Path, **options: Any) -> None:
    """Configure a separate ring for a backup, then print how to restore it."""
    require_posix("dynamo config init --from-backup")
    from dynamo.operations.configfiles import from_backup

    with _usage_errors():
        copy = from_backup.write_copy(shell.connection, directory, backup, **options)
    _warn_of_ports(shell, copy.files)
    config_steps.print_copy(shell, copy.files, copy.layout, copy.has_keys, copy.notes)


def write_joiners(
    shell: Shell, directory: Path | None, join: Path, force: bool, hosts: list[str], **options: Any
) -> None:
    """Configure new nodes for the ring of `join`, then print how to add them."""
    with _usage_errors():
        new = joining.write_joiners(shell.connection, directory, join, force, hosts, **options)
    _warn_of_ports(shell, new.files)
    config_steps.print_joiners(shell, new)


def write_members(shell: Shell, join: Path, listed: str, hosts: list[str], **options: Any) -> None:
    """Configure the members that --members lists again, then print how to start them."""
    names = [name.strip() for name in listed.split(",")]
    if len({*names}) < len(names) or not all(name and "/" not in name for name in names):
        raise click.UsageError(f"--members must be distinct node names, not {listed!r:.50}")
    if hosts and len(hosts) != len(names):
        raise click.UsageError("with --members, list a host for each. A host can be repeated")
    with _usage_errors():
        rewritten = members.write_members(join, names, hosts, **options)
    config_steps.print_members(shell, rewritten)


@contextmanager
def _usage_errors() -> Iterator[None]:
    try:
        yield
    except PlacementError as error:
        raise click.UsageError(str(error)) from None


def _warn_of_ports(shell: Shell, files: Files) -> None:
    addresses = [member[port] for port in ("client", "peer") for member in files.values()]
    ports = [int(port_of(address)) for address in addresses if address.startswith("127.")]
    taken = [port for port in ports if not is_free(port)]
    if taken:
        several = len(taken) > 1
        shell.warn(
            f"Already in use: port{'s' if several else ''} {join_words(map(str, taken))}. If "
            "another ring is running, choose different ports with --client-port and --peer-port.",
            at_end=True,
        )
