"""The state of an in-flight put: its value, target replicas and acknowledgements."""

from __future__ import annotations

from typing import Any, Protocol

from dynamo.core.base import messages as m
from dynamo.core.base.messages import SLOPPY, TIMED_OUT
from dynamo.core.coordinator.replies import Replies
from dynamo.core.coordinator.requests import Operation
from dynamo.core.coordinator.routing import Routing
from dynamo.core.quorum.write_quorum import WriteQuorum, of_write
from dynamo.core.values import dvv


class Stage(Protocol):
    """Who is at work on a put: `Writes` while others are asked about its id, then `Fanout`."""

    replies: Replies

    def silent(self, op: Put, now_ms: int) -> int:
        """Somebody has not answered; when to look again."""

    def again(self, op: Put, peer: str) -> None:
        """A peer has refused what it was asked, under the register that the put had then."""

    def on_replicate_ok(self, op: Put, sender: str, message: m.ReplicateOk) -> None:
        """A node has stored the put, or has not."""


class Put(Operation):
    """A put or delete under way.

    Invariants
      C2  Acknowledgements are counted per distinct owner: by itself, or by one stand-in, never
          both. So no duplicate reaches W alone, and no hint that has been delivered, and erased,
          meanwhile. And per distinct disk: a stand-in that became an owner counts once.
      C3  Each stand-in acts for one named owner; a strict put (sloppy off) does not count it.
    """

    __slots__ = (
        "actor",
        "asking",
        "clock",
        "context",
        "gone",
        "homes",
        "is_owner",
        "levels",
        "maybe",
        "minted",
        "mode",
        "n",
        "obj",
        "once",
        "quorum",
        "spared",
        "stage",
        "stand_ins",
        "uncovered",
        "update",
        "used",
        "value",
    )

    stage: Stage
    quorum: WriteQuorum
    value: dvv.Value
    mode: int
    context: dvv.Context
    levels: tuple[int, int]  # w and pw as the client gave them

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        # Makes the value at the mint: an update, or a put where the last write holds.
        self.update: dvv.Mintable | None = None
        self.actor = b""
        self.n = 0
        self.clock: dvv.Clock = []
        self.obj = b""
        self.gone: list[bytes] = []
        self.is_owner = False  # this node is; else it keeps the value as a hint
        self.minted = False
        self.once = False  # no node can judge a further attempt but the one with the first (T4)
        self.maybe = False  # an earlier attempt, given to others, may have been applied
        self.asking = 0  # answers about the put id still wanted before minting
        self.homes: dict[str, str] = {}  # owner -> the node whose acknowledgement counts for it
        self.stand_ins: list[list[str]] = []
        self.used: dict[str, None] = {}  # nodes that have been asked to store
        self.uncovered: dict[str, None] = {}  # owners that neither hold it nor are owed it
        self.spared: dict[str, None] = {}  # owners for whom a hint was refused as W needed none

    def aim(self, routing: Routing, default_w: int) -> None:
        """Make it one for the owners that its arc has now, and keep its levels within reach."""
        register = self.register = routing.table.registers[self.arc]
        self.owners = routing.table.writers(self.arc)
        self.is_owner = routing.me in self.owners
        self.quorum = of_write(default_w, register.write_sets, *self.levels)

    def count(self, node: str, home: str) -> None:
        """Count `node` toward W, for itself or for the owner `home` that it stands in for."""
        owner = home or node
        counted = self.homes.get(owner)
        if counted is None:
            if home and not self.flags & SLOPPY:
                return
            self.homes[owner] = node
            if node not in self.acked:
                self.acked.append(node)
            if home:
                self.stand_ins.append([node, home])
        elif not home and counted != node:
            self.homes[owner] = node
            self.acked = list(dict.fromkeys(self.homes.values()))
            self.stand_ins.remove([counted, owner])

    @property
    def met(self) -> bool:
        """Whether as many have it as the client wants."""
        quorum = self.quorum
        return len(self.acked) >= quorum.w and (quorum.is_simple or quorum.met(self.homes))

    def silent(self, now_ms: int) -> int:
        """Somebody has not answered."""
        return self.stage.silent(self, now_ms)

    def on_replicate_ok(self, sender: str, message: m.ReplicateOk) -> None:
        """A node has stored it, or has not."""
        self.stage.on_replicate_ok(self, sender, message)

    def again(self, peer: str) -> None:
        """A peer has refused."""
        self.stage.again(self, peer)

    def expired(self) -> None:
        """Say what is known: it may have been stored, and may yet spread."""
        if not self.done:
            self.done = True
            self.stage.replies.fail(
                self.client,
                self.creq,
                TIMED_OUT,
                "too few acknowledgements by the deadline",
                self.quorum.w,
                len(self.acked),
                self.acked,
                list(self.waiting),
                self.minted or self.maybe,
            )
