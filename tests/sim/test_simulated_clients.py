"""Which process a simulated client reaches, and from which address it gets the response."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dynamo.core.base import messages as m
from dynamo.sim.checkers.disks import DotChecker
from dynamo.sim.hardware.network import Frame
from dynamo.sim.runs import liveness
from dynamo.sim.runs.profiles import short
from tests.sim.test_sim_faults import Ring


def test_a_clone_responds_from_the_address_that_the_client_used() -> None:
    """A clone can have taken over the node's client address, and still has its own."""
    world = Ring().world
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
    world = Ring(nodes=5, notice_lost=False).world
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
