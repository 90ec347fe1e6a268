"""The commands that check a node's files on a host, and those that change the host.

Every name and path has passed `check_plain`.
"""

from __future__ import annotations

import posixpath
import tarfile
from base64 import b64encode
from collections.abc import Mapping, Sequence
from pathlib import Path
from shlex import quote
from typing import IO

from dynamo.admin.progress import ProgressCallback, start_step
from dynamo.operations.hosts.model import (
    RESTORING,
    STARTED_RINGS,
    STATE,
    UNFINISHED,
    UNITS,
    VENV,
    HostError,
    NodeFiles,
    permit_name,
)
from dynamo.operations.hosts.plan_start import is_on_other_disk
from dynamo.operations.hosts.ssh import Connection, Result, WriteInput

DYNAMO = f"{VENV}/bin/dynamo"
# Runs a command as the service's user, who owns STATE.
AS_SERVICE = (
    f'as_service() {{ if [ -O {STATE} ]; then "$@"; else runuser -u dynamo -- "$@"; fi; }}\n'
)
# Keeps the following commands running if the connection ends.
UNINTERRUPTED = "trap '' HUP PIPE\n"


def _staged(directory: str, files: Mapping[str, bytes]) -> tuple[str, WriteInput]:
    """Return commands that put files into the private directory $stage, and their input."""
    script = f"""{UNINTERRUPTED}umask 077
        rm -rf {directory}; mkdir {directory}; stage={directory}; trap 'rm -rf $stage' EXIT
        for name in {" ".join(files)}; do
            read -r contents; printf %s "$contents" | base64 -d > $stage/$name
        done
    """
    lines = b"".join(b64encode(contents) + b"\n" for contents in files.values())
    return script, lambda stream: stream.write(lines)


def _config_error(result: Result) -> str:
    return " ".join(result.text.split()).removeprefix("error ") if result.code else ""


def check_new_files(connection: Connection, node: NodeFiles, files: Mapping[str, bytes]) -> str:
    """Return why the host's release rejects these files, or ""."""
    script, write = _staged("/run/dynamo-hosts.files", files)
    script += (
        f"cd $stage; DYNAMO_NODE_DATA_DIR={node.data_dir} {DYNAMO} config check {node.name}.toml"
    )
    return _config_error(connection.attempt(script, write))


def check_installed_files(connection: Connection, name: str, dynamo: str = DYNAMO) -> str:
    """Return why the command `dynamo` rejects a node's files as the service's user, or ""."""
    script = f"{AS_SERVICE}as_service {dynamo} config check {STATE}/{name}.toml"
    return _config_error(connection.attempt(script))


def copy_files(
    connection: Connection, node: NodeFiles, files: Mapping[str, bytes]
) -> dict[str, str]:
    """Install a node's files. Return "created" or "replaced" for each path that has changed.

    No file is replaced until all are complete. A different file is kept as NAME.~1~.
    """
    stage, write = _staged(f"{STATE}/.dynamo-hosts.tmp", files)
    script = f"""test -d {STATE} || install -d -o dynamo -g dynamo -m 700 {STATE}
        {stage}
        chown --reference={STATE} $stage/*; sync $stage/*
        for name in {" ".join(files)}; do
            backup=numbered
            if cmp -s $stage/$name {STATE}/$name; then backup=none
            elif [ -e {STATE}/$name ]; then echo replaced {STATE}/$name
            else echo created {STATE}/$name; fi
            mv -T --backup=$backup $stage/$name {STATE}/$name
        done
        sync {STATE}; umask 022
    """
    if is_on_other_disk(data := node.data_dir):
        disk, drop_in = posixpath.dirname(data), f"{UNITS}/dynamo@{node.name}.service.d/data.conf"
        script += f"""
            test -d {data} || echo created {data}
            test -d {data} || install -d -o dynamo -g dynamo -m 700 {data}
            test -e {drop_in} || echo created {drop_in}
            mkdir -p {posixpath.dirname(drop_in)}
            printf '%s\\n' '[Unit]' RequiresMountsFor={data} \\
                '[Service]' ReadWritePaths={data if disk == "/" else disk} > {drop_in}
            systemctl daemon-reload
        """
    lines = (line.partition(" ") for line in connection.run(script, write).splitlines())
    return {path: change for change, _, path in lines if change in ("created", "replaced")}


def start_node(connection: Connection, node: NodeFiles, created: Sequence[str]) -> None:
    """Start a node, record its ring, and then enable its unit.

    If a unit that was not enabled fails, it is stopped, and the files and empty directories in
    `created` are removed, because the host may be the wrong one. An unused permit stays if the node
    has written files, to show that these are not those of a ring.
    """
    unit, ring, permit = f"dynamo@{node.name}", quote(node.ring.id), permit_name(node.name)
    script = f"""{UNINTERRUPTED}
        if systemctl start {unit}; then
            grep -qsxF -e {ring} {STARTED_RINGS} || echo {ring} >> {STARTED_RINGS}
            sync {STARTED_RINGS}; systemctl enable --quiet {unit}; exit
        fi
        if [ ! -L {UNITS}/multi-user.target.wants/{unit}.service ]; then
            systemctl stop {unit}
            for path in {" ".join(created)}; do
                if [ $path != {STATE}/{permit} ] || [ -z "$(ls -A {node.data_dir} 2> /dev/null)" ]
                then rm -df $path 2> /dev/null || true; fi
            done
            systemctl daemon-reload
        fi
        exit 1
    """
    if (result := connection.attempt(script)).code:
        raise _start_failure(connection, [node.name], result)


def delete_permit(connection: Connection, name: str) -> None:
    connection.run(f"rm -f {STATE}/{permit_name(name)}; sync {STATE}")


def stop_node(connection: Connection, name: str) -> None:
    connection.run(f"systemctl stop dynamo@{name}")


def restart_nodes(connection: Connection, names: Sequence[str], action: str, install: str) -> None:
    """Stop nodes, run the commands `install`, and start them, even if the connection ends.

    A node drains itself when it stops, so no failure can leave it drained.
    """
    units = " ".join(f"dynamo@{name}" for name in names)
    connection.run(f"echo {action} > {UNFINISHED}; sync {UNFINISHED}")
    # The output is collected, because a program fails if it prints to a closed connection.
    script = f"""{UNINTERRUPTED}trap 'echo "$output"' EXIT
        output=$(set -e; exec 2>&1
            systemctl stop {units}
            {install}
            systemctl start {units}
        )
    """
    if (result := connection.attempt(script)).code:
        raise _start_failure(connection, names, result)


def _start_failure(connection: Connection, names: Sequence[str], result: Result) -> HostError:
    units = " ".join(f"--unit dynamo@{name}" for name in names)
    log = connection.attempt(f"journalctl --no-pager --output cat --lines 10 {units}").out
    return HostError(
        f"{' '.join(names)} did not start on {connection.host}:\n{result.text}\n{log.strip()}\n"
        "Correct the cause, and run the command again"
    )


def finish_host(connection: Connection, names: Sequence[str]) -> None:
    """Record that a host is back in a healthy ring."""
    connection.run(f"rm -f {UNFINISHED}")
    finish_restore(connection, names)


def remove_backup_copy(connection: Connection, node: NodeFiles) -> None:
    """Remove the copy that an interrupted restore may have left."""
    connection.run(f"rm -rf {_backup_copy(node)}")


def finish_restore(connection: Connection, names: Sequence[str]) -> None:
    """Record that no restore of these nodes is in progress."""
    connection.run(f"rm -f {' '.join(f'{STATE}/{name}{RESTORING}' for name in names)}")


def archive(files: Mapping[str, Path], progress: ProgressCallback) -> WriteInput:
    """Return a function that writes files to a stream for `tar`, with these names."""

    def write(stream: IO[bytes]) -> None:
        advance = start_step(progress, "bytes sent", sum(x.stat().st_size for x in files.values()))
        with tarfile.open(fileobj=stream, mode="w|") as tar:
            for name, path in files.items():
                entry = tarfile.TarInfo(name)
                entry.size = path.stat().st_size
                with path.open("rb") as file:
                    tar.addfile(entry, file)
                advance(entry.size)

    return write


def _backup_copy(node: NodeFiles) -> str:
    """Return the directory for a copy of a node's backup, which is on the node's disk."""
    return f"{node.data_dir}.dynamo-hosts.tmp"


def restore_node(
    connection: Connection, node: NodeFiles, backup: WriteInput, checksum: str, force: bool
) -> str:
    """Copy a backup to the host and restore it. Return the output of `dynamo restore`."""
    copy = _backup_copy(node)
    cleanup = f"{UNINTERRUPTED}trap 'rm -rf {copy}' EXIT"
    # These are two commands, because `tar` accepts an archive that ends between two files.
    connection.run(
        f"""{cleanup}; rm -rf {copy}; install -d -m 700 {copy}; umask 077
        tar -x --no-same-owner --no-same-permissions -f - -C {copy}; trap - EXIT""",
        backup,
    )
    record = f"{STATE}/{node.name}{RESTORING}"
    flags = "--force --allow-mixed-backups" if force else ""
    result = connection.attempt(
        f"""{cleanup}
        echo {checksum} > {record}; sync {record}; rmdir {node.data_dir} 2> /dev/null || true
        {DYNAMO} restore {copy}/{node.name} -c {STATE}/{node.name}.toml {flags} 2>&1"""
    )
    if result.code:
        raise HostError(f"{node.name} was not restored on {connection.host}:\n{result.text}")
    return result.out
