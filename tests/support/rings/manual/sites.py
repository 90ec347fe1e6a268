"""A manually stepped ring with several sites."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from dynamo.core.admin.lag_reports import combined
from dynamo.core.base import messages as m
from dynamo.core.cluster.goals import task_progress
from dynamo.core.node import Node
from dynamo.storage.memory import MemoryStore
from tests.support.rings.manual.base import CLUSTER, ManualRing
from tests.support.rings.manual.ring_changes import commit, done, stage


class SiteManualRing(ManualRing):
    """The founders n1, n2, ... are in the site "eu". Other nodes are named u1, a1 and so on."""

    def __init__(self, founders: int = 3, **config: Any) -> None:
        self.sites = 0  # added to each PUT and GET
        defaults = {"partitions": 4, "gossip_ms": 50, "first_site": "eu"}
        super().__init__(founders, **defaults | config)
        self.run(200)

    def start(self, name: str) -> Node:
        rng = random.Random(len(self.sent) * 100 + self.names.index(name))
        store, me = self.stores[name], self.member(name)
        self.nodes[name] = Node(self.config, me, self.members, CLUSTER, store, rng, self.now)
        return self.nodes[name]

    def _ask(self, via: str, message: m.Message, ms: int) -> m.Message | None:
        if isinstance(message, m.Put | m.Get):
            message = replace(message, sites=self.sites)
        return super()._ask(via, message, ms)

    def until(self, condition: Callable[[], object], ms: int = 20_000) -> None:
        for _ in range(ms // 5):
            if condition():
                return
            self.run(5)
        raise AssertionError("the condition never held")

    def launch(self, *names: str) -> None:
        """Start nodes that have not joined yet."""
        for name in names:
            self.names.append(name)
            self.stores[name] = MemoryStore()
            self.start(name)
        self.run(400)

    def stage_site(self, site: str, nodes: int = 3, replicas: int = 3) -> list[str]:
        names = [f"{site[0]}{number + 1}" for number in range(nodes)]
        self.launch(*names)
        for name in names:
            stage(self, "n1", "join", name, site=site)
        self.stage_replicas(replicas, site)
        return names

    def stage_replicas(self, count: int, site: str = "", via: str = "n1") -> None:
        done(self, via, "stage", verb="replicas", site=site, replicas=count)

    def add_site(self, site: str, nodes: int = 3, replicas: int = 3) -> list[str]:
        names = self.stage_site(site, nodes, replicas)
        self.apply()
        return names

    def apply(self, via: str = "n1") -> None:
        """Commit the staged changes, and wait until every node has seen them finish."""
        commit(self, via)
        self.finish()

    def finish(self) -> None:
        def is_done() -> bool:
            clusters = [node.cluster for node in self.nodes.values()]
            states = [x.state for x in task_progress(clusters[0]).values()]
            return "running" not in states and len({x.stable_hash for x in clusters}) == 1

        self.until(is_done)

    def ring(self, via: str, site: str = "", known_version: int = 0) -> Any:
        self._req += 1
        return self._ask(via, m.Ring(self._req, 1_000, known_version, "", site), 1)

    def lag(self, source: str = "eu", target: str = "us") -> int | None:
        statuses = {name: node.components.inspection.status() for name, node in self.nodes.items()}
        return combined(statuses).get((source, target))

    def holders(self, value: str, key: str = "k") -> list[str]:
        return [name for name in self.names if value in self.values(name, key)]
