"""Injected bugs in `watch`."""

from __future__ import annotations

from dynamo.client.watching.subscriptions import Subscriptions
from dynamo.client.watching.versions import Version
from dynamo.core.coordinator.waiters import Topic, Waiters
from dynamo.sim.bugs.registry import BugRegistry, Patcher
from dynamo.sim.bugs.triggers import LOSSY, scenario_with
from dynamo.sim.hardware.network import NetworkConditions

bug = BugRegistry("groups")

WRITES = {"row": 1}
CALM = scenario_with(weights=WRITES, watchers=3, load_ms=700, weather=NetworkConditions())
EXPIRING = scenario_with(
    weights=WRITES, watchers=3, load_ms=700, mortal=1.0, weather=NetworkConditions()
)
DIVERGING = scenario_with("split", "kill", weights=WRITES, watchers=6, load_ms=2_000, weather=LOSSY)


@bug("I19: superfly/corrosion#89", "I19", trigger=CALM)
def watch_misses_writes_between_waits(patcher: Patcher) -> None:
    """A node reports only the latest written key, not all since the watcher's position."""
    real = Topic.since
    patcher.set(Topic, "since", lambda self, position: real(self, position)[-1:])


@bug("I19: the latest state arrives", "I19", trigger=CALM, rare=True)
def watch_is_not_notified(patcher: Patcher) -> None:
    """A node does not tell its waiters about writes."""
    patcher.set(Waiters, "written", lambda self, keys: None)


@bug("I19: expiry does not change the context", "I19", trigger=EXPIRING, rare=True)
def watch_ignores_expiry(patcher: Patcher) -> None:
    """A watch rereads a key only after a write."""
    patcher.set(Version, "expires_ms", 0)


@bug("I19: monotonic reads", "I19", trigger=DIVERGING, rare=True)
def watch_accepts_stale_reads(patcher: Patcher) -> None:
    """A watch delivers whatever a read returns, also from a replica that is behind."""
    patcher.set(Version, "lacks", lambda self, vector: False)


@bug("I19: states, not notifications", "I19", trigger=CALM)
def watch_repeats_states(patcher: Patcher) -> None:
    """Every read counts as a change."""
    real = Version.accept
    patcher.set(Version, "accept", lambda self, response: real(self, response) or True)


@bug("I19: etcd-io/etcd#8980", "I19", trigger=CALM)
def watch_trusts_silent_replicas(patcher: Patcher) -> None:
    """A subscription stays live without responses, so a disconnected watch reports nothing."""
    patcher.set(Subscriptions, "live", lambda self, now_ms: len(self))
