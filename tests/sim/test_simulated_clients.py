"""Which process a simulated client reaches, and from which address it gets the response."""

from __future__ import annotations

from dataclasses import replace

import pytest

import dynamo.sim
from dynamo.client.protocol.engine import Engine
from dynamo.core.base import messages as m
from dynamo.core.base.trust import WRITES_MISSED, Disk
from dynamo.sim import run
from dynamo.sim.checkers.disks import DotChecker
from dynamo.sim.hardware.network import Frame
from dynamo.sim.runs import liveness
from dynamo.sim.runs.features import exercised
from dynamo.sim.runs.profiles import short
from dynamo.sim.runs.swarm import generate
from tests.support.rings.simulated.faults import FaultSimulatedRing


def test_a_clone_responds_from_the_address_that_the_client_used() -> None:
    """A clone can have taken over the node's client address, and still has its own."""
    world = FaultSimulatedRing().world
    clones, senders = world.clones, []
    alias = clones.start("n1", world.hosts["n1"].disk.snapshot(), ())
    clones.fronts["n1"] = alias
    client = world.clients["c0"]
    client.receive = lambda now_ms, frame: senders.append(frame.sender)
    for req, address in enumerate(("n1", alias)):
        assert clones.taker("c0", address, [m.Ring(req, 100, 0)]) == alias
        clones.answer(alias, client, Frame("n1", 1, 0, [m.StatusIs(req, b"{}")]))
    assert senders == ["n1", alias]


def test_each_client_of_the_liveness_check_starts_with_the_node_that_it_tests(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Asking dead nodes for the ring would use up the timeout of its first request."""
    monkeypatch.setattr(liveness, "SERVE_MS", 400)
    world = FaultSimulatedRing(nodes=5, notice_lost=False).world
    world.judges = [DotChecker(world)]
    phase = liveness.LivenessPhase(replace(short(1), broken=(("n1", "dead"),)), world)
    assert phase.begin()
    world.logging = True
    phase.serve()
    first_asked: dict[str, str] = {}
    for _, kind, *details in world.log:
        if kind == "client" and details[0].startswith("core-"):
            first_asked.setdefault(details[0], details[1])
    assert first_asked == {f"core-{name}": name for name in ("n2", "n3", "n4", "n5")}


def record_calls(monkeypatch: pytest.MonkeyPatch, method: str) -> list:
    """Return a list that receives the last argument of each call of an engine's method."""
    real, arguments = getattr(Engine, method), []
    monkeypatch.setattr(Engine, method, lambda *x: arguments.append(x[-1]) or real(*x))
    return arguments


def test_swarm_clients_submit_groups_and_decode_frames(monkeypatch: pytest.MonkeyPatch) -> None:
    groups, frames = record_calls(monkeypatch, "submit_all"), record_calls(monkeypatch, "receive")
    features = ("encoded frames", "grouped calls", "client crashes")
    report = run(replace(generate(1, features, "short"), load_ms=1_000), tracing=False)
    assert not report.violations, report.story()
    assert {op.kind for group in groups if len(group) > 4 for op in group} >= {m.Get, m.Put}
    assert len(frames) > 100
    assert exercised(features[:2], report.marks) == list(features[:2])


def test_application_ring_submits_a_batch_as_one_group(monkeypatch: pytest.MonkeyPatch) -> None:
    groups = record_calls(monkeypatch, "submit_all")
    with dynamo.sim.Ring(seed=1, partitions=1) as ring:
        ring.client().put_many(dict.fromkeys("abcde", 1)).check()
        ring.run_async(lambda kv: kv.get_many(["a", "b", "c"]))
    assert [len(group) for group in groups if len(group) > 1] == [5, 3]


@pytest.mark.parametrize("has_lost_data", [True, False])
def test_the_core_must_converge_unless_a_late_rollback_ends_its_quorum(has_lost_data) -> None:
    world = FaultSimulatedRing(nodes=3).world
    phase = liveness.LivenessPhase(replace(short(1), broken=(("n3", "dead"),)), world)
    assert phase.begin()
    if has_lost_data:
        world.note_loss("n2")
    node = world.hosts["n2"].node
    node.trust.disk = Disk.ROLLED_BACK
    node.trust.resync(WRITES_MISSED, 0)
    node.trust.has_work = node.turn.awake = True
    world.wants_turn(world.hosts["n2"])
    assert phase.await_convergence(1_000) != has_lost_data
    assert [x.number for x in world.oracle.violations] == ([] if has_lost_data else ["I5"])
