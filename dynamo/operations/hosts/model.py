"""What a run observes of the hosts and the ring, its steps and its errors."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple

from dynamo.admin.errors import Refused
from dynamo.client.errors import DynamoError
from dynamo.core.base.reports import ErrorCode
from dynamo.core.cluster.ring import Member as InitialMember
from dynamo.server.startup.permit import permit_file

# The paths on a host, as in `dynamo docs deploy`.
STATE = "/var/lib/dynamo"
VENV = "/opt/dynamo"
UNITS = "/etc/systemd/system"
PACKAGES = f"{VENV}/lib/python3*/site-packages"  # a pattern for the shell
# Names the action that has stopped the host's nodes, until they are back in a healthy ring.
UNFINISHED = "/var/lib/dynamo-unfinished"
# Lists the rings whose nodes have started. It is outside STATE, which may be an unmounted volume.
STARTED_RINGS = "/var/lib/dynamo-rings"
# STATE/NODE with this suffix identifies a backup, until its restore has started every node.
RESTORING = ".restoring"

_PLAIN = re.compile(r"[A-Za-z0-9_./+@][A-Za-z0-9_./+@-]*")


class HostError(DynamoError):
    """A step has failed on a host."""


class HostUnreachable(HostError):
    """SSH could not connect to a host, or has lost the connection."""


class HostRefused(Refused):
    """A check of the hosts, or of the files for them, has rejected a run."""

    def __init__(
        self, message: str, *, hint: str | None = None, code: ErrorCode = "wrong_state"
    ) -> None:
        super().__init__(message, hint=hint, code=code)


def permit_name(node: str) -> str:
    """Return the name that a node's permit has in STATE."""
    return permit_file(Path(f"{node}.toml")).name


def check_plain(*words: str) -> None:
    """Reject a name or path that a shell, `ssh` or a unit file would not read as plain text."""
    for word in words:
        if not _PLAIN.fullmatch(word):
            raise HostRefused(f"{word!r} has unsupported characters", code="invalid_request")


class SecretIdentity(NamedTuple):
    """A ring's id, and the cluster tag of its messages. Either is empty if it is unknown."""

    id: str = ""
    tag: bytes = b""

    def matches(self, other: SecretIdentity) -> bool:
        return any(own and own == theirs for own, theirs in zip(self, other, strict=True))


class DataDirectory(NamedTuple):
    """A node's data directory on a host."""

    path: str
    exists: bool = False
    has_disk: bool = True  # its parent exists, and is not on the root file system
    has_data: bool = False
    lacks_ring: bool = False  # the node has started, but has neither created nor found a ring
    restored_run: str | None = None  # the run of its backup, if it was restored
    has_run: bool = False  # the node has opened it since it was restored


@dataclass(frozen=True)
class NodeState:
    """A node's unit and files on a host. The contents of a missing file are empty."""

    name: str
    data: DataDirectory
    unit: str = "inactive"  # or "active", "activating" or "deactivating"
    has_config: bool = False
    has_permit: bool = False
    fixed_settings: Mapping[str, object] = field(default_factory=dict)  # as in its file
    data_dir: str = ""  # as in its file
    peers: tuple[str, ...] = ()  # the peer addresses in its file, including its own
    has_metrics: bool = False
    key: bytes = field(default=b"", repr=False)
    secret: bytes = field(default=b"", repr=False)
    secret_path: str = ""
    ring: SecretIdentity = field(default_factory=SecretIdentity)  # according to that secret
    files_age_s: float = float("inf")  # since the latest change of one of its three files
    restoring: str = ""  # the contents of its RESTORING file

    @property
    def is_running(self) -> bool:
        return self.unit == "active"


@dataclass(frozen=True)
class HostState:
    """A host, and the nodes on it that a run is about."""

    address: str
    nodes: tuple[NodeState, ...]
    running: tuple[str, ...] = ()  # all nodes whose units are active
    is_prepared: bool = True  # it has dynamo and the unit
    unfinished: str = ""  # the contents of UNFINISHED
    started_rings: tuple[str, ...] = ()  # the ids in STARTED_RINGS
    packages: Mapping[str, str] = field(default_factory=dict)  # versions by normalized name
    wheel_checksum: str = ""  # of the installed wheel, if pip has recorded it
    login: str = ""  # the destination for `ssh`
    uses_sudo: bool = False

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(node.name for node in self.nodes)


class Member(NamedTuple):
    """A member as the ring reports it. `release` is None if it did not respond."""

    host: str
    release: str | None = None
    start_problem: str = ""
    prevents_downgrade: bool = False


@dataclass(frozen=True)
class RingView:
    """The ring that a run checks and backs up."""

    identity: SecretIdentity
    members: Mapping[str, Member]
    fixed_settings: Mapping[str, object] = field(default_factory=dict)

    def is_responding(self, name: str) -> bool:
        return name in self.members and self.members[name].release is not None


@dataclass(frozen=True)
class NodeFiles:
    """A node's files on the workstation, with the names that they get on its host."""

    source: str  # the path of the configuration file
    name: str
    host: str
    data_dir: str
    config: bytes
    key_name: str
    key: bytes = field(repr=False)
    secret_name: str
    secret: bytes = field(repr=False)
    ring: SecretIdentity
    public_key: str = ""
    fixed_settings: Mapping[str, object] = field(default_factory=dict)  # as written in the file
    effective_settings: Mapping[str, object] = field(default_factory=dict)  # with the environment
    is_durable: bool = True
    members: tuple[InitialMember, ...] = ()  # as in [[members]]
    permit: bytes = b""


class Placement(NamedTuple):
    """A node's files on the workstation, and what its host has."""

    files: NodeFiles
    host: HostState

    @property
    def node(self) -> NodeState:
        return self.host.nodes[0]


class Kind(StrEnum):
    """What a step does. The values appear in the output."""

    CHECK_HEALTH = "check health"
    TRY_WHEEL = "try wheel"
    CHECK_FILES = "check files"
    CHECK_QUORUM = "check quorum"
    BACK_UP = "back up"
    ADMIT = "admit key"
    COPY_FILES = "copy files"
    DELETE_PERMITS = "delete permits"
    RESTORE = "restore"
    START = "start"
    RESTART = "restart"
    INSTALL = "install and restart"
    AWAIT_HEALTH = "wait for health"
    FINISH = "finish"


class Step(NamedTuple):
    """One step of a run. `host` is empty if it concerns the whole ring."""

    kind: Kind
    host: str = ""
    nodes: tuple[str, ...] = ()
