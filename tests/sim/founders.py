"""A simulated ring that is created by founders, as in a container deployment."""

from __future__ import annotations

from dynamo.core.base import messages as m
from dynamo.core.cluster.ring import full_key
from dynamo.sim.campaigns.rescheduling import SETTLE_LIMIT_MS, PodScheduler

FOUNDERS = ["a", "b", "c"]


def started(*extra: str, seed: int = 1) -> PodScheduler:
    world = PodScheduler(seed, FOUNDERS)
    for pod in (*FOUNDERS, *extra):
        world.start(pod)
    settle(world)
    for pod in extra:
        commit(world, "join", pod)
    return world


def settle(world: PodScheduler) -> None:
    assert world.run(SETTLE_LIMIT_MS, world.is_settled), {
        pod: node.cluster.closed for pod, node in world.nodes.items()
    }


def commit(world: PodScheduler, verb: str, node: str, **flags: bool) -> None:
    assert world.commit("a", verb, node, **flags)


def put(world: PodScheduler, pod: str, key: str, w: int = 0) -> bool:
    full, put_id = full_key(b"b", key.encode()), world.rng.randbytes(16)
    request = m.Put(1, 3_000, full, 0, 0, m.BLIND, b"", put_id, 0, w, 0, m.SLOPPY, 0, b"\0v")
    return isinstance(world.request(pod, request), m.PutOk)


def has(world: PodScheduler, pod: str, key: str) -> bool:
    request = m.Get(
        1, 3_000, full_key(b"b", key.encode()), r=3, flags=m.ALLOW_LOST, ver=0, phase=0, pr=0
    )
    response = world.request(pod, request)
    assert isinstance(response, m.GetOk), response
    return bool(response.values)


def reason(world: PodScheduler, pod: str) -> str:
    closed = world.nodes[pod].cluster.closed
    return closed[1] if closed else ""
