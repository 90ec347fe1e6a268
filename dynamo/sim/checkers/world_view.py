"""The part of a world that checkers read. `World` constructs them, so they cannot import it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple, Protocol

if TYPE_CHECKING:
    from dynamo.client.protocol.engine import Engine
    from dynamo.core.base.config import Config
    from dynamo.core.cluster.ring import OwnershipTable
    from dynamo.core.values import dvv
    from dynamo.sim.checkers.history import Acknowledged, Write
    from dynamo.sim.checkers.oracle import Oracle
    from dynamo.sim.cluster.global_view import GlobalView
    from dynamo.sim.hardware.endpoint import Endpoint
    from dynamo.sim.hardware.machine import Host
    from dynamo.sim.hardware.network import Network


class ViolationSnapshot(NamedTuple):
    """When a violation was detected, and what each host then stored for its key."""

    at_ms: int
    rows: dict[str, bytes]
    hints: dict[str, tuple[list[str], bytes]]


class EngineEndpoint(Protocol):
    """A client that runs the production engine. See `clients.caller.Caller`."""

    name: str
    engine: Engine

    @property
    def home(self) -> str: ...


class ClonesView(Protocol):
    """See `cluster.clones.Clones`."""

    hosts: dict[str, Host]
    names: dict[str, str]
    fronts: dict[str, str]
    ended_ms: dict[str, int]

    def serve(self, name: str) -> bool: ...


class AckLog(Protocol):
    """See `acks.AckChecker`."""

    acknowledged: list[Acknowledged]

    def note_collected(self, storage_key: bytes, clock: dvv.Clock) -> None: ...
    def purged_up_to(self, storage_key: bytes, actor: bytes) -> int: ...
    def holders(self, write: Write, names: Iterable[str]) -> list[str]: ...


class OverwriteLog(Protocol):
    """See `overwrites.OverwriteChecker`."""

    def on_new_dot(self, write: Write, dot: tuple[bytes, int], clock: dvv.Clock) -> None: ...


class WorldState(Protocol):
    """See `cluster.world.World`, which documents each member."""

    now_ms: int
    changed_ms: int
    thawed_ms: int
    broke_ms: int
    broken: ViolationSnapshot | None
    buries: bool
    faultless: bool
    notice_lost: bool
    config: Config
    network: Network
    oracle: Oracle
    census: GlobalView
    table: OwnershipTable
    hosts: dict[str, Host]
    uids: dict[bytes, str]
    marks: dict[str, int]

    @property
    def clients(self) -> Mapping[str, Endpoint]: ...
    @property
    def clones(self) -> ClonesView: ...
    @property
    def judges(self) -> Sequence[object]: ...
    @property
    def running(self) -> list[str]: ...
    @property
    def trip_ms(self) -> int: ...
    @property
    def is_clear(self) -> bool: ...
    def mark(self, what: str, count: int = 1) -> None: ...


class WorldView(WorldState, Protocol):
    """See `cluster.checked_world.CheckedWorld`."""

    @property
    def acks(self) -> AckLog: ...
    @property
    def overwrites(self) -> OverwriteLog: ...
