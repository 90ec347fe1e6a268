"""Tries a wheel on a host, and installs it with the dependencies that it rejects or lacks.

The trial installs these packages into a directory that overlays the host's environment. It thus
runs with the versions that the nodes will have, and changes nothing that they use.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Mapping
from pathlib import Path
from shlex import quote
from typing import NamedTuple

from packaging.utils import canonicalize_name

from dynamo.admin.progress import ProgressCallback
from dynamo.operations.hosts.changes import archive
from dynamo.operations.hosts.model import (
    PACKAGES,
    UNITS,
    VENV,
    HostError,
    HostRefused,
    HostState,
    check_plain,
)
from dynamo.operations.hosts.releases import is_dynamo, release_order
from dynamo.operations.hosts.ssh import Connection, WriteInput

TRIAL = f"{VENV}-trial"
TRIAL_DYNAMO = f"env PYTHONPATH={TRIAL}/site {VENV}/bin/python -m dynamo"
PIP = f"{VENV}/bin/pip --quiet --disable-pip-version-check --no-cache-dir --no-input"
METRICS_PACKAGE = "prometheus-client"
_FILE_NAME = re.compile(r"([^-]+)-([^-]+)-.+\.whl")
_DISK_FULL = re.compile("No space left on device|Disk quota exceeded")


class Wheel(NamedTuple):
    """A wheel of dynamo. If it came in a directory, the hosts use `others` instead of an index."""

    file: Path
    package: str
    release: str
    checksum: str
    others: tuple[Path, ...] | None

    def requirement(self, extras: str = "") -> str:
        """Return the argument for pip on a host, with which it records the checksum."""
        url = f"file://{TRIAL}/given/{self.file.name}#sha256={self.checksum}"
        return quote(f"{self.package}{extras} @ {url}")


class DependencyChange(NamedTuple):
    package: str
    installed: str | None
    new: str


def read_wheel(path: Path) -> Wheel:
    """Read a wheel of dynamo, or a directory with one such wheel and those of its dependencies."""
    if not path.exists():
        raise HostRefused(f"there is no wheel {path}", code="not_found")
    files = sorted(path.glob("*.whl")) if path.is_dir() else [path]
    names = {file: _FILE_NAME.fullmatch(file.name) for file in files}
    own = {file: x for file, x in names.items() if x and is_dynamo(canonicalize_name(x[1]))}
    if len(own) != 1:
        problem = "must have exactly one" if path.is_dir() else "is not a"
        raise HostRefused(f"{path} {problem} wheel of dynamo", code="invalid_request")
    ((file, name),) = own.items()
    check_plain(file.name)
    release_order(name[2])
    with file.open("rb") as opened:
        checksum = hashlib.file_digest(opened, "sha256").hexdigest()
    others = tuple(x for x in files if x != file) if path.is_dir() else None
    return Wheel(file, name[1], name[2], checksum, others)


def dependency_changes(report: str, installed: Mapping[str, str]) -> list[DependencyChange]:
    """Return the dependencies in the installation report of pip."""
    packages = [item["metadata"] for item in json.loads(report[report.index("{") :])["install"]]
    versions = {canonicalize_name(package["name"]): package["version"] for package in packages}
    names = sorted(name for name in versions if not is_dynamo(name))
    return [DependencyChange(name, installed.get(name), versions[name]) for name in names]


def try_wheel(
    connection: Connection, host: HostState, wheel: Wheel, progress: ProgressCallback
) -> list[DependencyChange]:
    """Prepare TRIAL_DYNAMO and `install_commands`, and return the dependencies that will change."""

    def run(script: str, write: WriteInput | None = None) -> str:
        result = connection.attempt(script, write)
        if result.code:
            raise trial_failure(host.address, result.text)
        return result.out

    files = {file.name: file for file in (wheel.file, *(wheel.others or ()))}
    run(
        f"""rm -rf {TRIAL}; mkdir -p {TRIAL}/given {TRIAL}/changed
        tar -x --no-same-owner -f - -C {TRIAL}/given""",
        archive(files, progress),
    )
    source = "" if wheel.others is None else f"--no-index --find-links {TRIAL}/given"
    has_metrics = METRICS_PACKAGE in host.packages or any(x.has_metrics for x in host.nodes)
    wanted = wheel.requirement("[metrics]" if has_metrics else "")
    report = run(f"{PIP} install --dry-run --report - {source} {wanted}")
    try:
        changes = dependency_changes(report, host.packages)
    except ValueError, KeyError:
        raise HostError(f"pip on {host.address} has printed an unknown report: {report}") from None
    if pins := " ".join(quote(f"{change.package}=={change.new}") for change in changes):
        run(f"{PIP} wheel --no-deps --wheel-dir {TRIAL}/changed {source} {pins}")
    run(f"{_install(wheel)} --target {TRIAL}/site\n{TRIAL_DYNAMO} version")
    return changes


def trial_failure(host: str, output: str) -> HostError:
    """Return the error for a failed trial, with its cause."""
    if _DISK_FULL.search(output):
        cause = f"{host} has too little disk space for {TRIAL} or for temporary files"
        advice = "Free some space there"
    elif "requires a different Python" in output:
        cause = f"the wheel needs a newer Python than {VENV} has on {host}"
        advice = "See 'Change the Python version' in `dynamo docs restart-and-upgrade`"
    elif "No matching distribution" in output:
        cause = f"{host} cannot obtain a dependency of the wheel"
        advice = "If it has no package index, name a directory with all the wheels that it needs"
    else:
        cause = f"the wheel does not work on {host}"
        advice = "Build the wheel for that host's Python version and architecture"
    return HostError(f"{cause}:\n{output}\nIts installation is unchanged. {advice}")


def _install(wheel: Wheel) -> str:
    changed = f"$(find {TRIAL}/changed -name '*.whl')"
    return f"{PIP} install --no-index --no-deps {changed} {wheel.requirement()}"


def install_commands(wheel: Wheel) -> str:
    """Return the commands that install a wheel after its trial, in the space that this used."""
    return f"""rm -rf {TRIAL}/site
        {_install(wheel)} --force-reinstall
        cp {PACKAGES}/dynamo/deploy/dynamo@.service {UNITS}/
        systemctl daemon-reload
        rm -rf {TRIAL}"""


def remove_trial(connection: Connection) -> None:
    connection.run(f"rm -rf {TRIAL}")
