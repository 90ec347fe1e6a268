"""Membership changes during other faults: nodes join, leave and are replaced."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress

from dynamo.admin.ring_change import ChangeFailed
from dynamo.client.errors import DynamoError
from tests.nemesis.faults import Fault, Impossible, await_equal
from tests.nemesis.history import Loss, now_us
from tests.nemesis.links import SOURCES_MAX

NODES_MAX = 6
NAMES_MAX = SOURCES_MAX - 1  # over the whole run; one more may be joining
DONE_S = 120.0  # timeout for a change under concurrent faults
ASK_S = 3.0  # short, because a node may die before it responds
AGAIN_S = 0.5


class Members(Fault):
    """a node joins, leaves, or is lost permanently and replaced"""

    kind = "membership changes"
    every_s = 8.0

    def begin(self) -> str:
        machines = self.machines
        if machines.change_under_way.is_alive():
            raise Impossible("the previous change is still in progress")
        number = max(int(name[1:]) for name in machines.nodes)
        if len(machines.nodes) >= NODES_MAX:
            return self._start(self._leave, f"{self.choose()} leaves")
        # Without this check, a long run would shrink to one node once the names run out.
        if number >= NAMES_MAX:
            raise Impossible("all node names have been used")
        if self.rng.random() < 0.5:
            return self._start(self._join, "a node joins")
        await_equal(machines)
        machines.kill(self.choose())
        machines.lost.add(self.name)
        self.losses.append(Loss(self.name, now_us()))
        return self._start(self._replace, f"{self.name} is lost and replaced")

    def _start(self, work: Callable[[], None], words: str) -> str:
        def guarded() -> None:
            try:
                work()
            except DynamoError as error:
                self.machines.change_failed = f"{words}: {error}"

        self.machines.change_under_way = threading.Thread(target=guarded, daemon=True)
        self.machines.change_under_way.start()
        return words

    def _join(self) -> None:
        newcomer = self.machines.add_node()
        self._insist(newcomer, "in", {"verb": "join", "node": newcomer})

    def _leave(self) -> None:
        self._insist(self.name, "left", {"verb": "leave", "node": self.name})
        self.machines.forget(self.name)

    def _replace(self) -> None:
        newcomer = self.machines.add_node()
        self._insist(newcomer, "in", {"verb": "replace", "node": self.name, "by": newcomer})
        if self.machines.member_status(self.name) == "leaving":  # it was not marked down yet
            self._insist(self.name, "removed", {"verb": "remove", "node": self.name})
        self.machines.forget(self.name)

    def _insist(self, name: str, wanted: str, change: dict[str, str]) -> None:
        """Retry a change until it takes effect. Under faults, the ring may refuse or time out."""
        deadline = time.monotonic() + DONE_S
        while (standing := self.machines.member_status(name)) != wanted:
            if time.monotonic() > deadline:
                raise ChangeFailed(f"{name} is {standing!r}, expected {wanted!r}")
            if standing != "leaving" or wanted == "removed":
                with suppress(ChangeFailed):
                    self.machines.commit(change, ASK_S)
            time.sleep(AGAIN_S)

    def holds(self, name: str) -> bool:
        """Hold no node: a lost node is in `machines.lost`, and a change runs until it is done."""
        return False
