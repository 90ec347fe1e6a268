"""The bounds and bookkeeping of a node's table of WAIT requests."""

from __future__ import annotations

import pytest

from dynamo.core.base import groups
from dynamo.core.base import messages as m
from dynamo.core.coordinator import waiters

pytestmark = pytest.mark.thorough


class Table(waiters.Waiters):
    """A waiter table that records its responses."""

    def __init__(self, first_id: int = 0) -> None:
        self.sent: list[m.WaitOk] = []
        super().__init__(first_id, lambda client, response: self.sent.append(response))

    def subscribe(self, key: bytes) -> m.WaitOk:
        assert self.wait(b"client", m.Wait(0, 1, key, 0, 0, 0, 5_000), 0)
        return self.sent.pop()

    def resume(self, key: bytes, last: m.WaitOk, req: int = 1, hold_ms: int = 5_000) -> bool:
        request = m.Wait(req, 1, key, last.watcher, last.epoch, last.position, hold_ms)
        return self.wait(b"client", request, 0)


def test_a_resent_wait_replaces_the_abandoned_one():
    table = Table()
    last = table.subscribe(b"k")
    for req in (1, 3, 2):
        table.resume(b"k", last, req)
    assert (table.held, table.sent) == (1, [])
    table.written([b"k", b"other", b"k"])
    assert [(x.req, x.position, x.keys) for x in table.sent] == [(3, 2, [b"k"])]


def test_a_position_from_before_a_restart_is_reset():
    restarted = Table(1 << 40)
    restarted.resume(b"k", Table().subscribe(b"k"))
    assert restarted.sent[0].reset


def test_full_table_rejects_requests_until_they_expire():
    table = Table()
    for number in range(waiters.WAITERS_MAX):
        assert table.resume(b"%d" % number, table.subscribe(b"%d" % number), hold_ms=1 << 60)
    for key in (b"0", b"new"):
        assert not table.wait(b"another", m.Wait(1, 1, key, 0, 0, 0, 0), 0)
    assert table.due_ms == waiters.HOLD_MS_MAX
    table.expire(table.due_ms)
    assert (table.held, len(table.sent)) == (0, waiters.WAITERS_MAX)
    table.subscribe(b"new")
    assert len(table.topics) == waiters.WAITERS_MAX
    table.expire(waiters.LINGER_MS)
    assert (len(table.topics), table.due_ms) == (0, None)


@pytest.mark.parametrize("limit", ["TOPIC_KEYS_MAX", "KEYS_MAX"])
def test_one_key_beyond_the_limit_resets_a_watcher(limit, monkeypatch):
    monkeypatch.setattr(waiters, limit, 3)
    table, head = Table(), groups.prefix(b"bucket", b"group")
    keys = [head + b"%d" % number for number in range(4)]
    last = table.subscribe(head)
    for written in (keys[:3], keys[3:]):
        table.written(written)
        table.resume(head, last)
    assert [(x.reset, x.keys) for x in table.sent] == [(0, keys[:3]), (1, [])]
