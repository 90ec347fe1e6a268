"""The oracle requires a value until its expiry, and its absence afterwards."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dynamo.core.base import messages as m
from dynamo.core.base.config import Config
from dynamo.core.cluster.items import NO_PROPERTIES
from dynamo.sim.checkers.expiry import ExpiryModel
from dynamo.sim.checkers.history import FAIL, INFO, OK, Write
from dynamo.sim.checkers.lww import LAST_WRITE_WINS
from dynamo.sim.checkers.oracle import Oracle
from dynamo.sim.hardware.machine import Host

pytestmark = pytest.mark.thorough

BUCKET = b"\x03sim"
KEY = BUCKET + b"k"
HOUR_MS = 3_600_000


class Timeline:
    """One key in a ring whose wall clocks have these errors."""

    def __init__(self, errors_ms: tuple[int, ...] = (0, 0, 0)) -> None:
        self.now_ms = 0
        self.hosts = {f"n{i}": Host(f"n{i}", 0, ms) for i, ms in enumerate(errors_ms)}
        self.oracle = Oracle()
        self.oracle.sees_disks = True
        self.oracle.expiry = ExpiryModel(Config(), self.hosts, lambda: self.now_ms)

    def put(self, ttl_ms=0, over: Write | None = None, flags=0, status=OK, kept=()) -> Write:
        uid, past = f"w{len(self.oracle.writes)}", over.bit | over.past if over else 0
        write = self.oracle.begin_write(KEY, uid, past, self.now_ms, bool(flags & m.DELETE))
        self.oracle.note_ttl(write, ttl_ms, flags, kept)
        write.stored_ms = self.now_ms if status == OK else -1
        self.oracle.end_write(write, status, self.now_ms, strict=True)
        return write

    def request(self, name: str, *peers: str) -> None:
        """A node that has the readings of these peers gets a request."""
        node = SimpleNamespace(detector=SimpleNamespace(clocks=peers))
        inbox = [(b"c", Mock(spec=m.Get), 0)]
        self.oracle.expiry.note_step(self.hosts[name], node, inbox, 0)

    def read(self, at_ms: int, *values: Write) -> set[str]:
        """Return the invariants that a strict read with this result violates."""
        self.now_ms, uids = at_ms, [write.uid for write in values]
        self.oracle.violations.clear()
        self.oracle.strict_read(KEY, uids, at_ms, at_ms)
        self.oracle.unexpired(KEY, uids, at_ms)
        return {violation.number for violation in self.oracle.violations}

    def scan_may_miss(self, at_ms: int) -> bool:
        self.now_ms = at_ms
        self.oracle.violations.clear()
        self.oracle.scanned([KEY], [], at_ms, at_ms)
        return not self.oracle.violations


@pytest.mark.parametrize("error_ms", [0, HOUR_MS, -HOUR_MS])
def test_value_is_required_until_its_expiry_and_forbidden_afterwards(error_ms):
    timeline = Timeline((0, 0, error_ms))
    write = timeline.put(1_000)
    assert timeline.read(899) == {"I6"}
    assert timeline.read(900) == timeline.read(1_100, write) == set()
    assert timeline.read(1_101, write) == {"I36"}


def test_two_wrong_clocks_widen_the_interval():
    timeline = Timeline((0, 0, 0))
    timeline.put(60_000)
    timeline.hosts["n0"].set_wall(HOUR_MS)
    assert timeline.read(1) == {"I6"}
    timeline.hosts["n1"].set_wall(HOUR_MS)
    assert timeline.read(2) == set()


def test_minority_of_readings_permits_late_expiry_but_not_early_expiry():
    timeline = Timeline((0, 0, 5_000, -5_000))
    timeline.request("n0", "n2")
    write = timeline.put(1_000)
    assert timeline.read(800) == {"I6"}
    assert timeline.read(6_000, write) == set()
    assert timeline.oracle.exemptions == {"expiry_clocks": 1}
    assert timeline.read(6_200, write) == {"I36"}


@pytest.mark.parametrize(("has_jumped", "violated"), [(False, {"I6"}), (True, set())])
def test_node_without_readings_may_expire_early_only_after_a_jump(has_jumped, violated):
    timeline = Timeline((-HOUR_MS, 0, 0))
    timeline.request("n0", "n1")
    if has_jumped:
        timeline.hosts["n0"].set_wall(-2 * HOUR_MS)
    timeline.request("n0")
    timeline.put(60_000)
    assert timeline.read(1) == violated


def test_expired_put_excuses_what_it_replaced():
    timeline = Timeline()
    timeline.put(1_000, over=timeline.put())
    assert not timeline.scan_may_miss(500)
    assert timeline.read(1_000) == set()
    assert timeline.scan_may_miss(1_000)


@pytest.mark.parametrize("status", [FAIL, INFO])
@pytest.mark.parametrize(("ttl_ms", "flags"), [(10, 0), (0, m.DELETE)])
def test_removal_that_no_node_stored_excuses_nothing(status, ttl_ms, flags):
    timeline = Timeline()
    timeline.put(ttl_ms, timeline.put(), flags, status)
    assert timeline.read(1_000) == {"I6"}


@pytest.mark.parametrize(("ttl_ms", "required_ms"), [(1_000, 899), (0, 1_499)])
def test_rewrite_keeps_an_explicit_expiry_and_renews_a_default(ttl_ms, required_ms):
    timeline = Timeline()
    timeline.oracle.buckets[BUCKET] = NO_PROPERTIES._replace(ttl_ms=1_000)
    first = timeline.put(ttl_ms)
    timeline.now_ms = 600
    timeline.put(1_000, first, m.KEEP_TTL)
    assert timeline.read(required_ms) == {"I6"}
    assert timeline.read(required_ms + 1) == set()


@pytest.mark.parametrize(("ttl_ms", "allowed_ms"), [(1_000, 1_100), (0, 1_700)])
def test_rewrites_extend_only_a_default_ttl(ttl_ms, allowed_ms):
    timeline = Timeline()
    timeline.oracle.buckets[BUCKET] = NO_PROPERTIES._replace(ttl_ms=1_000)
    write = timeline.put(ttl_ms)
    for timeline.now_ms in (300, 600):
        write = timeline.put(1_000, write, m.KEEP_TTL, kept=[write])
    assert timeline.read(allowed_ms, write) == set()
    assert timeline.read(allowed_ms + 1, write) == {"I36"}


def test_timestamp_is_compared_with_the_highest_ring_time():
    model = Timeline().oracle.expiry
    model.note_ring_time(1_000)
    model.note_ring_time(400)
    assert (model.ahead_ms(1_100), model.ahead_ms(1_101)) == (0, 1)


@pytest.mark.parametrize(("deadline_ms", "violated"), [(500, {"I6"}), (1_000, set())])
def test_plain_put_may_replace_a_value_whose_only_sibling_expires(deadline_ms, violated):
    timeline = Timeline()
    lasting, expiring, plain = timeline.put(), timeline.put(1_000), timeline.put()
    shown, covers = [lasting.uid, expiring.uid], lasting.bit | expiring.bit
    timeline.oracle.further(plain, covers, shown, False, m.UNREAD, deadline_ms)
    assert timeline.read(1_000, plain) == violated


def test_scan_must_find_a_key_that_was_written_after_its_delete():
    timeline = Timeline()
    timeline.put(over=timeline.put(), flags=m.DELETE)
    assert timeline.scan_may_miss(10)
    timeline.put()
    assert not timeline.scan_may_miss(20)


@pytest.mark.parametrize(("put_ms", "may_lose"), [(50, True), (500, False)])
def test_last_write_beats_a_delete_that_was_stored_well_before_it(put_ms, may_lose):
    timeline = Timeline()
    timeline.oracle.buckets[BUCKET] = LAST_WRITE_WINS
    timeline.put(flags=m.DELETE)
    timeline.now_ms = put_ms
    timeline.put()
    assert timeline.scan_may_miss(1_000) == may_lose


def test_puts_that_may_have_replaced_each_other_leave_a_value():
    timeline = Timeline()
    timeline.oracle.track(KEY).perhaps = timeline.put().bit | timeline.put().bit
    timeline.oracle.at_rest(KEY, {"n0": []}, [])
    assert [violation.number for violation in timeline.oracle.violations] == ["I1"]
