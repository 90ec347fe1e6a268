"""Detects how a node runs: under systemd, in a container, in a program, or by hand.

A process inherits its control group and environment, so a node in a cron job, a CI job or a shell
inside a container looks like a service. A unit or container therefore counts only if the node is
its main process, or is run directly by a wrapper that is.

A node that has a unit or a container records that in its data directory, for offline commands.
Without the record, as on a new disk, an installed unit that names its configuration file counts.
"""

from __future__ import annotations

import os
import re
import shlex
import socket
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from dynamo.net.launch import (
    CONTAINER,
    KUBERNETES,
    MANUAL,
    PROGRAM,
    SYSTEMD,
    Launch,
    decode_launch,
)
from dynamo.osutil.fsync import update_synced
from dynamo.server.config import Settings, is_fileless

RECORD_FILE = "launch"
ROOT = Path("/")  # of /proc and the unit files
# In order of precedence.
UNIT_DIRECTORIES = (
    *("etc/systemd/system", "run/systemd/system", "usr/local/lib/systemd/system"),
    *("usr/lib/systemd/system", "lib/systemd/system"),
)
TRANSIENT_UNITS = "run/systemd/transient"  # these cannot be started again
NAMESPACE_FILE = "var/run/secrets/kubernetes.io/serviceaccount/namespace"
SHELLS = ("sh", "ash", "bash", "dash")
CONTAINER_INITS = ("tini", "docker-init", "dumb-init", "catatonit", "podman-init")
OVERRIDE = re.compile("DYNAMO_(NODE|CLUSTER|TUNING)_")
WRAPPERS_MAX = 3
FILE_BYTES_MAX = 64 << 10


def detect(settings: Settings, config: Path, environ: Mapping[str, str], given: Launch) -> Launch:
    """Return how this process runs. `given` has the options of its command line."""
    if given.manager == PROGRAM:
        launch = Launch(PROGRAM)
    elif managed := _own_unit(config, environ) or _own_container(config, environ):
        launch = managed
    elif is_fileless(config, environ):
        launch = Launch()  # no command line would bring back its environment
    else:
        unit = _managing_unit(settings, config) or Launch()
        path = os.path.abspath(config)
        launch = replace(given, manager=MANUAL, config=path, unit=unit.unit, user=unit.user)
        launch = replace(launch, variables=tuple(sorted(filter(OVERRIDE.match, environ))))
    return replace(launch, started_s=int(time.time()))


def record(data_dir: Path, launch: Launch) -> None:
    """Record a unit or container in the data directory, or delete an outdated record."""
    with suppress(OSError):
        if launch.manager in (SYSTEMD, KUBERNETES, CONTAINER):
            update_synced(data_dir / RECORD_FILE, replace(launch, started_s=0).encode())
        elif not launch.unit:
            (data_dir / RECORD_FILE).unlink()


def usual_launch(settings: Settings, config: Path, environ: Mapping[str, str]) -> Launch:
    """Return how a node on this machine is normally run. It need not be running."""
    if unit := _managing_unit(settings, config):
        return unit
    if (recorded := _recorded(settings)).manager in (KUBERNETES, CONTAINER):
        return recorded
    if container := _own_container(config, environ):  # a temporary one, with the node's volume
        return replace(container, hostname=settings.name)
    if is_fileless(config, environ):
        return Launch()
    return Launch(MANUAL, config=str(config))


def _recorded(settings: Settings) -> Launch:
    return decode_launch(_read(settings.data_dir / RECORD_FILE))


def _read(file: Path) -> str:
    """Return the start of a file, or "" if it is unreadable."""
    with suppress(OSError), open(file, errors="replace") as opened:
        return opened.read(FILE_BYTES_MAX)
    return ""


# --- processes ------------------------------------------------------------------------------------


def _arguments(pid: int) -> list[str]:
    return _read(ROOT / f"proc/{pid}/cmdline").rstrip("\0").split("\0")


def _names_node_start(pid: int) -> bool:
    return "node start" in " ".join(_arguments(pid))


def _parent(pid: int) -> int:
    fields = _read(ROOT / f"proc/{pid}/stat").rpartition(")")[2].split()
    return int(fields[1]) if fields else 0


def _own_container(config: Path, environ: Mapping[str, str]) -> Launch | None:
    """Return the container that exists to run this process, if there is one."""
    is_pod = bool(environ.get("KUBERNETES_SERVICE_HOST"))
    # If a pod's containers share their processes, the first of each has no visible parent.
    is_pods_own = is_pod and (not os.getppid() or is_fileless(config, environ))
    if not is_pods_own and not _is_entry_point():
        return None
    if is_pod:
        namespace = _read(ROOT / NAMESPACE_FILE).strip()
        return Launch(KUBERNETES, hostname=socket.gethostname(), namespace=namespace)
    return Launch(CONTAINER, hostname=socket.gethostname())


def _is_entry_point() -> bool:
    """Whether this is process 1, or only scripts and a container's init lead from there to it."""
    pid = os.getpid()
    for _ in range(WRAPPERS_MAX):
        if pid == 1:
            break
        pid = _parent(pid)
        program, *arguments = _arguments(pid)
        is_script = Path(program).name in SHELLS and any(x[:1] != "-" for x in arguments)
        if not (is_script or Path(program).name in CONTAINER_INITS or _names_node_start(pid)):
            return False
    if pid != 1:
        return False
    # Process 1 also adopts the background jobs of other sessions.
    return os.getpid() == 1 or _names_node_start(1) or os.getsid(0) == os.getsid(1)


def _own_unit(config: Path, environ: Mapping[str, str]) -> Launch | None:
    """Return the systemd service that exists to run this process, if there is one."""
    groups = _read(ROOT / "proc/self/cgroup")
    match = re.search(r"^\d+:(?:name=systemd)?:(.*)/([^/\n]+)\.service$", groups, re.MULTILINE)
    if match is None:
        return None
    parents, unit = match.groups()
    owner = re.search(r"/user@(\d+)\.service(?!.*/system\.slice)", parents)
    runtime = f"run/user/{owner[1]}/systemd/transient" if owner else TRANSIENT_UNITS
    if os.path.exists(ROOT / runtime / f"{unit}.service"):
        return None
    pid, parent, main = os.getpid(), os.getppid(), environ.get("SYSTEMD_EXEC_PID")
    if main is None:  # before systemd 248. A service leads its own session
        is_own = "INVOCATION_ID" in environ and os.getsid(0) == pid and parent == 1
    elif main == str(parent):
        is_own = _names_node_start(parent) or unit == _installed_unit(config)
    else:
        is_own = main == str(pid)
    user = _user_name(int(owner[1])) if owner else ""
    return Launch(SYSTEMD, unit=unit, user=user) if is_own else None


def _user_name(uid: int) -> str:
    import pwd

    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


# --- unit files -----------------------------------------------------------------------------------


def _managing_unit(settings: Settings, config: Path) -> Launch | None:
    """Return the unit that last ran a node if it still exists, or else one that would run it."""
    recorded = _recorded(settings)
    if recorded.manager == SYSTEMD and (recorded.user or _unit_files(recorded.unit)):
        return recorded
    unit = _installed_unit(config)
    return Launch(SYSTEMD, unit=unit) if unit else None


def _installed_unit(config: Path) -> str:
    """Return the system unit that starts a node with this configuration file, or ""."""
    for unit in _candidate_units(config):
        text = "\n".join(map(_read, _unit_files(unit))).replace("\\\n", " ")
        # systemd expands these specifiers. The last command line overrides the earlier ones.
        text = text.replace("%I", "%i").replace("%i", unit.partition("@")[2])
        text = text.replace("%S", str(ROOT / "var/lib")).replace("%E", str(ROOT / "etc"))
        values = dict(re.findall(r"^(ExecStart|WorkingDirectory) *= *(.*)", text, re.MULTILINE))
        named = _config_argument(values.get("ExecStart", ""))
        path = Path(values.get("WorkingDirectory", "/").strip(), named)
        if named and os.path.realpath(path) == os.path.realpath(config):
            return unit
    return ""


def _candidate_units(config: Path) -> Iterator[str]:
    """Yield the units that run nodes. A template's instance is named after the file."""
    for directory in UNIT_DIRECTORIES:
        with suppress(OSError):
            for file in sorted((ROOT / directory).glob("*.service")):
                if "node start" not in _read(file):
                    continue
                if file.stem.endswith("@"):
                    yield file.stem + config.stem
                    yield file.stem + Path(os.path.abspath(config)).parent.name
                else:
                    yield file.stem


def _unit_files(unit: str) -> list[Path]:
    """Return a unit's file and then its drop-in files, or nothing if it is not installed."""
    names = dict.fromkeys([f"{unit}.service", re.sub("@.*", "@", unit) + ".service"])
    paths = [ROOT / directory / name for name in names for directory in UNIT_DIRECTORIES]
    with suppress(OSError):
        drop_ins = [file for path in paths[::-1] for file in Path(f"{path}.d").glob("*.conf")]
        if installed := next(filter(os.path.exists, paths), None):
            return [installed, *sorted(drop_ins, key=lambda file: file.name)]
    return []


def _config_argument(command_line: str) -> str:
    """Return the configuration file that a `node start` command line uses, or ""."""
    _, found, options = command_line.partition(" node start")
    try:
        words = shlex.split(options.replace("--config=", "-c ").replace("--config ", "-c "))
    except ValueError:
        return ""
    return words[words.index("-c") + 1] if "-c" in words[:-1] else found and "dynamo.toml"
