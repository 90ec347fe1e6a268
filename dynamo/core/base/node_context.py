"""The shared state of one node, and the registry through which its components find each other.

    class Scrub:
        def __init__(self, context: NodeContext) -> None:
            self._config = context.config
            self._replica = context.component(Replica)

A constructor starts by copying what the component depends on into attributes. It does not keep the
context, so a request pays for no lookup, and a missing dependency fails when the node is built.
Components are looked up by class, so each dependency is also an import and obeys the layer order.
"""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import dataclass, field
from typing import Any, cast

from dynamo.core.base import reports
from dynamo.core.base.config import Config
from dynamo.core.base.frames import DelayEstimator
from dynamo.core.base.messages import Message
from dynamo.core.base.request_budget import RequestBudget
from dynamo.core.base.store import Store
from dynamo.core.base.trust import DiskTrust
from dynamo.core.base.turn import Turn


@dataclass(frozen=True)
class ProcessInfo:
    """What only the server knows about a node, for status reports and gossip."""

    auth_mode: str = ""
    build: str = ""  # identifies the installed code
    launch: str = ""  # how the process was started (see `launches`)
    configured: reports.Configured = field(default_factory=reports.Configured)  # it may change


class NodeContext:
    """What the constructor of each of a node's components receives."""

    # Request ids count up from this value (see `RequestIds`). `Components` sets it.
    request_id_base: int
    boot: int  # identifies this run in frames. `RollbackDetector` sets it, and may change it

    def __init__(
        self,
        config: Config,
        name: str,
        store: Store,
        rng: random.Random,
        started_ms: int = 0,
        cold_start: int = 0,
        process: ProcessInfo | None = None,
    ) -> None:
        self.config = config
        self.name = name
        self.store = store
        self.rng = rng
        self.started_ms = started_ms
        self.cold_start = cold_start  # the token of a cold start, if this is one (see `cold_start`)
        self.process = process or ProcessInfo()
        self.turn = Turn()
        self.trust = DiskTrust(store, self.turn, config.partitions)
        self.budget = RequestBudget(config.pending_bytes_max)
        self.peer_clocks = DelayEstimator()  # filled by whatever receives the frames
        self.outbox: list[tuple[Any, Message]] = []  # (receiver, message), sent after the commit
        self.events: list[tuple[Any, ...]] = []
        self.stats: Counter[str] = Counter()
        self._components: dict[type, object] = {}

    def add[T](self, component: T, kind: type[T] | None = None) -> T:
        """Register and return a component. `kind` is the class that a stub substitutes for."""
        kind = kind or type(component)
        assert kind not in self._components, f"a node has only one {kind.__name__}"
        self._components[kind] = component
        return component

    def component[T](self, kind: type[T]) -> T:
        """Return the node's instance of `kind`. Raise LookupError if it has not been added yet."""
        if kind not in self._components:
            raise LookupError(f"{kind.__name__} must be built before the components that use it")
        return cast(T, self._components[kind])
