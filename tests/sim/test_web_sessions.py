"""The production `WebSession` flows in the `available` profile.

They are here because the simulator may not import `dynamo.integrations`. After healing, no saved
field is missing, and a logout has ended its session. It has also ended the id that the session was
rotated to, if it preceded the rotation or had loaded the session before it. The exception is a
logout that reaches no replica after the rotation has returned: nothing tells it the new id.

    WEB_SESSION_SEEDS=500 python -m pytest tests/sim/test_web_sessions.py
"""

from __future__ import annotations

import json
import os
import random
from collections.abc import Generator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import Any

import pytest

from dynamo.client.calls.batch import Flow
from dynamo.client.errors import DynamoError
from dynamo.client.protocol.degrading import found_no_replica
from dynamo.client.protocol.op import Op
from dynamo.integrations import sessions
from dynamo.integrations.sessions import SessionEnded, WebSession
from dynamo.sim import Report, World, run
from dynamo.sim.checkers.edits import PREFIX
from dynamo.sim.clients import actions
from dynamo.sim.clients.call_contexts import SimulatedBucket, WorldClock
from dynamo.sim.clients.edits import run_flow
from dynamo.sim.clients.workload import ClientProfile, Lane, SimClient
from dynamo.sim.cluster.world import WALL_ORIGIN_MS
from dynamo.sim.runs import simulation
from dynamo.sim.runs.presets import available
from tests.support.repetitions import slow_after

pytestmark = pytest.mark.heavy

SEEDS = int(os.environ.get("WEB_SESSION_SEEDS", "6"))
NEVER_MS = 1 << 60
DRAIN = simulation._drain


@dataclass
class Login:
    """What the requests of one browser were told."""

    key: str
    began_ms: int
    fields: list[str] = field(default_factory=list)
    successor: str = ""
    rotated_ms: int = NEVER_MS  # when its only rotation began
    verified_ms: int = NEVER_MS  # when that rotation returned
    logout_attempted: bool = False
    # When each successful logout returned, and whether it must also end the new id.
    logouts: list[tuple[int, bool]] = field(default_factory=list)


def _requests(flow: Flow[None]) -> Flow[list[Op]]:
    """Run a flow, and return its operations."""
    ops = []
    for op in flow:
        ops.append(op)
        yield op
    return ops


class Site:
    """A web application whose servers are the simulated clients."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.logins: list[Login] = []
        self.faults: list[str] = []
        ids = (f"session{number:04}" for number in range(10_000))
        monkeypatch.setattr(sessions, "new_id", lambda: next(ids))
        monkeypatch.setattr(WorldClock, "wall_ms", lambda clock: WALL_ORIGIN_MS + clock.now_ms())
        monkeypatch.setitem(actions.ACTIONS, "request", self.request)
        self.running: list[SimClient] = []  # one entry for each request in progress
        monkeypatch.setattr(simulation, "_drain", self.drain)

    def drain(self, world: World, until_ms: int) -> None:
        """Also wait for the requests, whose operations the oracle does not know."""
        DRAIN(world, until_ms)
        for _ in range(200):
            if all(client.gone for client in self.running):
                return
            world.run_until(world.now_ms + 100)
        self.faults.append("a request never finished")

    @staticmethod
    def open(client: SimClient, key: str | None) -> WebSession:
        calls = SimulatedBucket(client).calls
        calls.prefix = PREFIX
        bucket: Any = SimpleNamespace(_calls=calls)
        return WebSession(bucket, key, json, lambda data: 3_600)

    def request(self, client: SimClient) -> Lane:
        self.running.append(client)
        with suppress(DynamoError, SessionEnded):
            if not self.logins or client.rng.random() < 0.2:
                session, began_ms = self.open(client, None), client.world.now_ms
                yield from run_flow(client, session.create({"user": 1}))
                self.logins.append(Login(session.key, began_ms, ["user"]))
            else:
                yield from self.visit(client, client.rng.choice(self.logins[-12:]))
        self.running.remove(client)

    def visit(self, client: SimClient, login: Login) -> Lane:
        session, world, data = self.open(client, login.key), client.world, {}
        with suppress(DynamoError):
            data = yield from run_flow(client, session.load())
        yield client.rng.choice((1, 1, 50, 500))
        verb, is_live = client.rng.choice(("save", "save", "rotate", "logout")), session.live
        if verb == "logout":
            login.logout_attempted = True
            first, *_ = yield from run_flow(client, _requests(session.revoke()))
            is_late = found_no_replica(first) and login.verified_ms <= world.now_ms
            login.logouts.append((world.now_ms, is_live and not is_late))
        elif is_live and verb == "save":
            name = client.new_uid()
            yield from run_flow(client, session.save({**data, name: 1}))
            login.fields.append(name)
        elif is_live and login.rotated_ms == NEVER_MS:
            login.rotated_ms = world.now_ms
            yield from run_flow(client, session.rotate(data))
            login.successor, login.verified_ms = session.key, world.now_ms

    def load(self, client: SimClient, key: str) -> Generator[list[Op], None, dict[str, Any]]:
        return run_flow(client, self.open(client, key).load())

    def check(self, client: SimClient) -> Lane:
        for login in self.logins:
            if client.oracle.loss_ms >= login.began_ms and any(
                write.frail for write in client.oracle.writes_of(PREFIX + login.key.encode())
            ):
                continue  # a degraded write does not survive the loss of its disk
            data = yield from self.load(client, login.key)
            if data and (login.logouts or login.successor):
                self.faults.append(f"still valid: {login}")
            is_untouched = not login.logout_attempted and login.rotated_ms == NEVER_MS
            if is_untouched and not set(login.fields) <= set(data):
                self.faults.append(f"has only {list(data)}: {login}")
            wins = any(must or at_ms < login.rotated_ms for at_ms, must in login.logouts)
            if wins and login.successor:
                client.world.mark("logout raced with a rotation")
                if (yield from self.load(client, login.successor)):
                    self.faults.append(f"valid under its new id: {login}")
        client.world.mark("sessions checked")

    def run(self, seed: int) -> Report:
        scenario = available(seed)
        clients = tuple(x and replace(x, weights={"request": 1}) for x in scenario.habits)
        report = run(replace(scenario, habits=clients), tracing=False)
        world: World = report.world
        profile = ClientProfile({}, timeout_ms=1_000, acts=1, always_available=True)
        client = SimClient("healed", profile, world, random.Random(seed), NEVER_MS)
        client.begin(world.now_ms + 1, self.check)
        while "sessions checked" not in world.marks:
            world.run_until(world.now_ms + 100)
        return report


@pytest.mark.parametrize("seed", slow_after(2, range(SEEDS)))
def test_logouts_win_and_saved_fields_survive(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    site = Site(monkeypatch)
    report = site.run(seed)
    assert not report.violations, report.story()
    assert not site.faults


def test_rotation_that_is_never_verified_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(WebSession, "_verify", lambda self, record: (yield from ()) or record)
    for seed in range(30):
        site = Site(monkeypatch)
        site.run(seed)
        if any("new id" in fault for fault in site.faults):
            return
    pytest.fail("no seed has a logout that races with a rotation")
