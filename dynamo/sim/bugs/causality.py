"""Injected bugs in what a client remembers of its callers' reads, and in what its puts replace.

Ordinary swarm seeds find all of them, so none has a scenario of its own.
"""

from __future__ import annotations

from typing import Any

from dynamo.client.calls import writing
from dynamo.client.calls.batch import Flow
from dynamo.client.calls.guarantees import SessionContexts
from dynamo.client.causality import caller_contexts, context_cache
from dynamo.client.causality.archive import Archive
from dynamo.client.causality.caller_contexts import CallerContexts
from dynamo.client.causality.context_cache import (
    CachedContext,
    ContextCache,
    SharedContexts,
    SharedKeyState,
)
from dynamo.client.causality.scopes import request
from dynamo.client.causality.uncertain_puts import UncertainPuts
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.queues import Queues
from dynamo.sim.bugs.registry import BugRegistry, Patcher
from dynamo.sim.runs.features import FEATURES
from dynamo.sim.runs.scenario import Draw
from dynamo.sim.runs.swarm import choose, generate

bug = BugRegistry("swarm")


def swarm(scenario: Draw) -> Draw:
    """Return a swarm scenario without calm stretches, which these bugs do not need."""
    features = [x for x in choose(scenario.seed) if "calm stretches" not in (x, FEATURES[x].needs)]
    return generate(scenario.seed, tuple(features), "swarm")


@bug("a put replaces its caller's own writes since its read", "I35", trigger=swarm)
def older_read_replaces_own_write(patcher: Patcher) -> None:
    """A read that began before its caller's put ended replaces the context of that put."""
    real = context_cache.after_read
    for module in context_cache, caller_contexts:
        patcher.set(module, "after_read", lambda cached, *rest: real(None, *rest))


@bug("a put replaces only what its own thread has read", "I35", trigger=swarm)
def threads_share_their_reads(patcher: Patcher) -> None:
    """A thread's put is based on the latest read of any thread."""

    def own(self: CallerContexts, key: bytes, known: SharedKeyState) -> CachedContext | None:
        return known.latest

    patcher.set(CallerContexts, "_own", own)


@bug("a put replaces only what its own request has read", "I35", trigger=swarm)
def requests_share_their_reads(patcher: Patcher) -> None:
    """All web requests of a client have one context cache."""
    real, only = request._cache, request()

    def cache(self: request, shared: SharedContexts) -> ContextCache:
        return real(only, shared)

    patcher.set(request, "_cache", cache)


@bug("a read protects a later put, however many reads follow", "I35", trigger=swarm)
def overflowed_read_forgotten(patcher: Patcher) -> None:
    """A read that overflows its cache is dropped, so that the next put overwrites the key."""
    patcher.set(Archive, "put", lambda self, caller, key, data: None)


@bug("only a caller's own failed puts are replaced unread", "I35", trigger=swarm)
def puts_of_other_callers_named(patcher: Patcher) -> None:
    """A put replaces the uncertain puts of every request and thread of its client."""

    def ids(self: UncertainPuts, key: bytes, *rest: Any) -> tuple[bytes, ...]:
        return tuple(put.put_id for put in self.by_key.get(key, ()))

    patcher.set(UncertainPuts, "ids", ids)


@bug("Terry et al.: read your writes", "I6", trigger=swarm)
def session_accepts_stale_reads(patcher: Patcher) -> None:
    """A session returns the first response, whatever it has seen before."""
    patcher.set(SessionContexts, "lacks", lambda self, key, versions: {})


@bug("0.6.0: a cancelled call stalled the next one", "I15", trigger=swarm)
def cancelled_call_keeps_its_turn(patcher: Patcher) -> None:
    """A call that is cancelled between its rounds stays in the queue of its key."""
    patcher.set(Queues, "abandoned", lambda self, op: None)


@bug("0.6.0: one writer's puts became siblings while the primary lagged", "I35", trigger=swarm)
def overwrite_keeps_missed_value(patcher: Patcher) -> None:
    """A plain put succeeds although its lagging coordinator has not replaced the current value."""

    def replace_missed_value(calls: Any, op: Op, contexts: Any) -> Flow[Op]:
        yield from ()
        return op

    patcher.set(writing, "replace_missed_value", replace_missed_value)
