"""The transfers from several nodes run at once, and share a rate limit."""

from __future__ import annotations

from threading import Barrier, Event

import pytest

from dynamo.operations.backups import parallel

pytestmark = pytest.mark.thorough


def test_jobs_run_at_once_and_end_when_the_caller_stops_waiting() -> None:
    together, has_ended = Barrier(3, timeout=30), Event()

    def fail(on_step) -> None:
        together.wait()
        raise OSError("full")

    def run_for_ever(on_step) -> None:
        together.wait()
        try:
            while not has_ended.wait(0.01):
                on_step()
        finally:
            has_ended.set()

    jobs = {"a": lambda _: together.wait(), "b": fail, "c": run_for_ever}
    results = parallel.run_jobs(jobs, lambda: None)
    next(results)[1]()
    with pytest.raises(OSError, match="full"):
        next(results)[1]()
    assert not has_ended.is_set()
    results.close()
    assert has_ended.wait(30)


def test_a_transfer_waits_for_those_before_it(monkeypatch: pytest.MonkeyPatch) -> None:
    pauses = []
    monkeypatch.setattr(parallel, "sleep", pauses.append)
    monkeypatch.setattr(parallel, "monotonic", lambda: sum(pauses))
    total, nodes = parallel.RateLimit(100), [parallel.RateLimit(x) for x in (0, 25)]
    for node in (*nodes, *nodes):
        parallel.wait_for_limits(100, node, total)
    assert pauses == [1, 1, 2]
