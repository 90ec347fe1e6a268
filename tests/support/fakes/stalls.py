"""For tests that expect a specific error from a short timeout."""

import pytest


def ignore_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a pause of the test process from turning that error into DeadlineExceeded."""
    monkeypatch.setattr("dynamo.client.protocol.outcomes.STALLED_MS_MIN", 3_600_000)
