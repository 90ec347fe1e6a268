"""A stub node and settings for tests of the server loop."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

from dynamo.core.base import frames
from dynamo.core.base import messages as m
from dynamo.core.base.request_budget import RequestBudget
from dynamo.core.cluster.speed import StepTimes
from dynamo.server.config import Settings, load
from tests.support.fakes.cluster_state import cluster_state

STATUS = m.Status(7, 1000, "status")


class StubNode:
    """Records its inbox, responds to STATUS, and sends what a test has put into `outbox`.

    It has a real roster, which a test can change to simulate gossip from other nodes.
    """

    def __init__(self, settings: Settings) -> None:
        self.boot = 3
        self.peer_clocks = frames.DelayEstimator()
        self.budget = RequestBudget(settings.config.pending_bytes_max)
        self.seen: list[tuple[Any, m.Message, int]] = []
        self.steps: list[int] = []
        self.outbox: list[tuple[Any, m.Message]] = []
        self.replies: Any = SimpleNamespace(outbox=self.outbox)
        self.gone: list[str] = []
        self.mute_ms = -1  # when the peer stopped responding to probes
        self.now_ms = 0
        self.step_times = StepTimes()
        self.cluster = cluster_state(settings.config, settings.me, settings.members)
        self.events, self.stats = self.cluster.events, self.cluster.stats
        self.detector: Any = SimpleNamespace(
            locked_out=[], unanswered_since_ms=lambda name: self.mute_ms
        )

    def prepare(
        self, now_ms: int, inbox: list[tuple[Any, m.Message, int]], wall_ms: int
    ) -> list[tuple[Any, m.Message]]:
        self.now_ms = now_ms
        self.seen += inbox
        self.steps.append(len(inbox))
        for sender, message, _ in inbox:
            if isinstance(message, m.Status):
                self.outbox.append((sender, m.StatusIs(message.req, b"{}")))
        return []

    def commit(self) -> list[tuple[Any, m.Message]]:
        outbox = self.outbox[:]
        self.outbox.clear()
        return outbox

    def read_between_steps(
        self, now_ms: int, request: m.Get, sent_at_ms: int, wall_ms: int
    ) -> m.GetOk | None:
        return m.GetOk(request.req, b"", [], ["n1"]) if request.flags & m.DIRECT else None

    def next_due_ms(self) -> int:
        return self.now_ms + 10_000

    def on_send_failed(self, peer: str) -> None:
        self.gone.append(peer)


def write_settings(tmp_path: Path, ports: list[int], faults: bool, tuning: str) -> Settings:
    member = '[[members]]\nname="n{}"\nclient="127.0.0.1:{}"\npeer="127.0.0.1:{}"\n'
    file = tmp_path / "n1.toml"
    file.write_text(
        f'[node]\nname="n1"\nclient="127.0.0.1:{ports[0]}"\npeer="127.0.0.1:{ports[1]}"\n'
        f"faults={'true' if faults else 'false'}\n"
        f"[cluster]\npartitions=8\n[tuning]\n{tuning}\n"
        + member.format(1, *ports[:2])
        + member.format(2, *ports[2:])
    )
    return load(file, {})


def direct_get(key: bytes, req: int = 16) -> m.Get:
    """A read that the stub node responds to only between steps."""
    return m.Get(req, 1_000, key, 0, 0, 0, 0, m.DIRECT)


def from_client(*messages: m.Message, tag: bytes = bytes(8), sent_ms: int = 0) -> bytes:
    return frames.encode_frame(tag, "someone", 0, sent_ms, list(messages))
