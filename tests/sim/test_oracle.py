"""The simulator's oracle, tested with hand-written histories.

Each invariant has a history that the oracle must report under that invariant's id, and a similar
history that it must accept.
"""

from __future__ import annotations

from dynamo.core.base.messages import UNREAD
from dynamo.sim.checkers.oracle import FAIL, INFO, OK, Oracle

K = b"\x03simk"


class Tale:
    """An oracle with one-line helpers for client operations."""

    def __init__(self, cuts: bool = True) -> None:
        self.oracle = Oracle(cuts)
        self.now_ms = 0

    def put(self, uid: str, seen: int | None = 0, status: str = OK, **how: bool) -> int:
        """Begin and end a put or delete. Return the set of writes that its client has seen."""
        write = self.begin(uid, seen, **how)
        return self.end(uid, status) if status != "open" else write

    def begin(self, uid: str, seen: int | None = 0, delete: bool = False, key: bytes = K) -> int:
        self.now_ms += 10
        write = self.oracle.begin_write(key, uid, seen, self.now_ms, delete)
        return write.bit | write.past

    def end(self, uid: str, status: str = OK) -> int:
        self.now_ms += 10
        write = self.oracle.writes[uid]
        self.oracle.end_write(write, status, self.now_ms)
        return write.bit | write.past

    def retried(self, uid: str) -> None:
        self.oracle.writes[uid].attempts = 2

    def strict(self, uid: str) -> None:
        self.oracle.of(K).note_strict(self.oracle.writes[uid])

    def read(self, *uids: str) -> int:
        self.now_ms += 10
        return self.oracle.shown(K, uids, self.now_ms)

    def strict_read(self, *uids: str, begun_ms: int | None = None) -> None:
        begun_ms = self.now_ms + 1 if begun_ms is None else begun_ms
        self.now_ms += 10
        self.oracle.strict_read(K, uids, begun_ms, self.now_ms)

    def rest(self, *uids: str, held: tuple[str, ...] = ()) -> list[str]:
        """Return the invariants violated if, at rest, all nodes return these values."""
        self.oracle.at_rest(K, {"n1": list(uids), "n2": list(uids)}, [*uids, *held])
        return self.numbers()

    def numbers(self) -> list[str]:
        return [violation.number for violation in self.oracle.violations]


def test_a_clean_history_passes():
    tale = Tale()
    tale.put("a1")
    tale.put("b1")
    tale.put("a2", tale.read("a1", "b1"))
    tale.put("c1")
    tale.strict_read("a2", "c1")
    assert tale.rest("a2", "c1") == []


# --- I1 ---------------------------------------------------------------------------------------


def test_missing_acknowledged_write_is_reported():
    tale = Tale()
    tale.put("a1")
    tale.put("b1")
    assert tale.rest("b1") == ["I1"]


def test_superseded_write_is_not_lost():
    tale = Tale()
    tale.put("b1", tale.put("a1"))
    assert tale.rest("b1") == []


def test_superseding_is_transitive():
    tale = Tale()
    tale.put("a1")
    tale.put("b1", tale.read("a1"))
    tale.put("c1", tale.read("b1"))
    assert tale.rest("c1") == []


def test_write_with_unknown_outcome_may_be_absent():
    tale = Tale()
    tale.put("a1")
    tale.put("b1", tale.read("a1"), INFO)
    assert tale.rest("a1") == []


def test_applied_write_with_unknown_outcome_supersedes_what_it_saw():
    tale = Tale()
    tale.put("a1")
    tale.put("b1", tale.read("a1"), INFO)
    assert tale.rest("b1") == []


def test_absent_write_with_unknown_outcome_supersedes_nothing():
    tale = Tale()
    tale.put("a1")
    tale.put("b1", tale.read("a1"), INFO)
    tale.put("c1")
    assert tale.rest("c1") == ["I1"]


def test_a_deleted_value_is_not_lost():
    tale = Tale()
    tale.put("a1")
    tale.put("d", tale.read("a1"), delete=True)
    assert tale.rest(held=("d",)) == []


def test_delete_does_not_supersede_unseen_writes():
    tale = Tale()
    tale.put("a1")
    seen = tale.read("a1")
    tale.put("b1")
    tale.put("d", seen, delete=True)
    assert tale.rest(held=("d",)) == ["I1"]


def test_put_without_a_context_supersedes_nothing():
    tale = Tale()
    tale.put("a1")
    tale.put("b1", None)
    assert tale.rest("b1") == ["I1"]


def test_committed_write_with_unknown_outcome_must_survive_without_disk_loss():
    tale = Tale()
    tale.put("a1", status=INFO)
    tale.oracle.committed(tale.oracle.writes["a1"])
    assert tale.rest() == ["I1"]


def test_write_with_unknown_outcome_may_be_lost_with_a_disk():
    tale = Tale()
    tale.put("a1", status=INFO)
    tale.oracle.committed(tale.oracle.writes["a1"])
    tale.oracle.note_loss(tale.now_ms)
    assert tale.rest() == []


def test_low_w_write_may_be_lost_only_with_a_disk():
    for lost, expected in ((False, ["I1"]), (True, [])):
        tale = Tale()
        tale.begin("a1")
        tale.oracle.writes["a1"].frail = True
        tale.end("a1")
        if lost:
            tale.oracle.note_loss(tale.now_ms)
        assert tale.rest() == expected


def test_disk_loss_before_a_low_w_write_does_not_excuse_losing_it():
    tale = Tale()
    tale.oracle.note_loss(tale.now_ms)
    tale.begin("a1")
    tale.oracle.writes["a1"].frail = True
    tale.end("a1")
    assert tale.rest() == ["I1"]


def test_expiring_write_and_what_it_superseded_may_be_absent():
    tale = Tale()
    tale.put("a1")
    tale.begin("b1", tale.read("a1"))
    tale.oracle.of(K).note_mortal(tale.oracle.writes["b1"])
    tale.end("b1")
    assert tale.rest() == []


def test_failed_expiring_write_supersedes_nothing():
    tale = Tale()
    tale.put("a1")
    tale.begin("b1", tale.read("a1"))
    tale.oracle.of(K).note_mortal(tale.oracle.writes["b1"])
    tale.end("b1", FAIL)
    assert tale.rest() == ["I1"]


# --- I2 ---------------------------------------------------------------------------------------


def test_value_never_written_is_a_phantom():
    tale = Tale()
    tale.read("x9")
    assert tale.numbers() == ["I2"]


def test_a_value_of_another_key_is_a_phantom():
    tale = Tale()
    tale.begin("o1", key=b"\x03simother")
    tale.end("o1")
    tale.read("o1")
    assert tale.numbers() == ["I2"]


def test_reading_a_failed_write_is_reported():
    tale = Tale()
    tale.put("a1", status=FAIL)
    tale.read("a1")
    assert tale.numbers() == ["I2"]


def test_failing_a_write_that_was_already_read_is_reported():
    tale = Tale()
    tale.begin("a1")
    tale.read("a1")
    tale.end("a1", FAIL)
    assert tale.numbers() == ["I2"]


def test_failed_write_present_at_rest_is_reported():
    tale = Tale()
    tale.put("a1", status=FAIL)
    assert "I2" in tale.rest("a1")


def test_failed_write_on_disk_is_reported_even_if_invisible():
    tale = Tale()
    tale.put("a1")
    tale.put("d", tale.read("a1"), FAIL, delete=True)
    assert "I2" in tale.rest("a1", held=("d",))


def test_failing_a_committed_write_is_reported():
    tale = Tale()
    tale.begin("a1")
    tale.oracle.committed(tale.oracle.writes["a1"])
    tale.end("a1", FAIL)
    assert tale.numbers() == ["I2"]


def test_committing_a_failed_write_is_reported():
    tale = Tale()
    tale.put("a1", status=FAIL)
    tale.oracle.committed(tale.oracle.writes["a1"])
    assert tale.numbers() == ["I2"]


# --- I14 --------------------------------------------------------------------------------------


def test_altered_or_truncated_payload_is_reported():
    tale = Tale()
    tale.put("a1")
    tale.oracle.writes["a1"].payload = b"\0a1\nfull"
    assert tale.oracle.payloads(K, [(0, b"\0a1\nfull")], "here") == ["a1"]
    assert tale.numbers() == []
    tale.oracle.payloads(K, [(0, b"\0a1\nfu1l")], "here")
    tale.oracle.payloads(K, [(0, b"\0a1\nful")], "here")
    assert tale.numbers() == ["I14", "I14"]


def test_value_with_a_corrupt_id_is_a_phantom():
    tale = Tale()
    tale.put("a1")
    tale.oracle.shown(K, tale.oracle.payloads(K, [(0, b"\0a\xb1")], "here"), 5)
    assert tale.numbers() == ["I2"]


# --- I3 ---------------------------------------------------------------------------------------


def test_a_deleted_value_that_is_back_at_rest_is_a_resurrection():
    tale = Tale()
    tale.put("a1")
    tale.put("d", tale.read("a1"), delete=True)
    assert tale.rest("a1", held=("d",)) == ["I3"]


def test_write_concurrent_with_a_delete_may_survive():
    tale = Tale()
    tale.put("a1")
    seen = tale.read("a1")
    tale.put("b1")
    tale.put("d", seen, delete=True)
    assert tale.rest("b1", held=("d",)) == []


def test_unapplied_delete_with_unknown_outcome_lets_the_value_survive():
    tale = Tale()
    tale.put("a1")
    tale.put("d", tale.read("a1"), INFO, delete=True)
    assert tale.rest("a1") == []


# --- I4 ---------------------------------------------------------------------------------------


def test_value_returned_with_its_successor_is_a_false_conflict():
    tale = Tale()
    tale.put("b1", tale.put("a1"))
    tale.read("a1", "b1")
    assert tale.numbers() == ["I4"]


def test_concurrent_values_are_a_true_conflict():
    tale = Tale()
    tale.put("a1")
    tale.put("b1")
    tale.read("a1", "b1")
    assert tale.numbers() == []


def test_a_stale_read_alone_is_allowed():
    tale = Tale()
    tale.put("b1", tale.put("a1"))
    tale.read("a1")
    assert tale.numbers() == []


def test_superseded_value_present_at_rest_is_reported():
    tale = Tale()
    tale.put("b1", tale.put("a1"))
    assert tale.rest("a1", "b1") == ["I4"]


def test_one_value_shown_twice_is_a_false_conflict():
    tale = Tale()
    tale.put("a1")
    tale.read("a1", "a1")
    assert tale.numbers() == ["I4"]


def test_duplicate_of_a_retried_put_is_counted_but_allowed():
    tale = Tale()
    tale.put("b1", tale.put("a1"))
    tale.retried("a1")
    tale.read("a1", "b1")
    assert tale.numbers() == []
    assert tale.oracle.retry_siblings == 1


def test_retry_duplicate_is_reported_if_no_message_was_lost():
    tale = Tale(cuts=False)
    tale.put("b1", tale.put("a1"))
    tale.retried("a1")
    tale.read("a1", "b1")
    assert tale.numbers() == ["I4"]


def test_retry_duplicate_is_allowed_only_after_a_host_was_cut_off():
    """Only then can a node have taken the first attempt without the other replicas knowing."""
    for since_ms, expected in ((0, []), (30, ["I4"])):
        tale = Tale(cuts=False)
        tale.put("b1", tale.put("a1"))
        tale.retried("a1")
        tale.oracle.unheard_ms = since_ms
        tale.read("a1", "b1")
        assert tale.numbers() == expected


def test_reissued_put_may_reappear_but_not_be_doubled_or_lost():
    """The put was reissued because a peer took its dot for a reused one."""
    for cuts, uids, expected in ((True, "ab", []), (True, "aa", ["I4"]), (False, "ab", ["I4"])):
        tale = Tale(cuts)
        tale.put("b", tale.put("a"))
        tale.oracle.writes["a"].anew = True
        tale.read(*uids)
        assert tale.numbers() == expected
    tale = Tale()
    tale.put("a")
    tale.oracle.writes["a"].anew = True
    assert tale.rest() == ["I1"]


def test_single_writer_must_see_only_its_last_write():
    tale = Tale()
    tale.put("a2", tale.put("a1"))
    tale.oracle.lone_read(K, ["a2"], "a2", tale.now_ms)
    assert tale.numbers() == []
    tale.oracle.lone_read(K, ["a1", "a2"], "a2", tale.now_ms)
    assert tale.numbers() == ["I4"]


def test_single_writer_may_see_its_own_write_with_unknown_outcome():
    tale = Tale()
    tale.put("a1", status=INFO)
    tale.put("a2")
    tale.oracle.lone_read(K, ["a1", "a2"], "a2", tale.now_ms)
    assert tale.numbers() == []


# --- I5, I9 -----------------------------------------------------------------------------------


def test_nodes_returning_different_values_have_not_converged():
    tale = Tale()
    tale.put("a1")
    tale.put("b1")
    tale.oracle.at_rest(K, {"n1": ["a1", "b1"], "n2": ["b1"]}, ["a1", "b1"])
    assert tale.numbers() == ["I5"]


def test_the_order_of_siblings_does_not_matter():
    tale = Tale()
    tale.put("a1")
    tale.put("b1")
    tale.oracle.at_rest(K, {"n1": ["a1", "b1"], "n2": ["b1", "a1"]}, ["a1", "b1"])
    assert tale.numbers() == []


def test_replicas_with_different_bytes_are_reported():
    tale = Tale()
    rows = {"n1": {K: b"row"}, "n2": {K: b"row"}, "n3": {K: b"other"}}
    tale.oracle.rows_at_rest({"7": rows})
    assert tale.numbers() == ["I5"]


def test_row_missing_on_one_replica_is_reported():
    tale = Tale()
    tale.oracle.rows_at_rest({"7": {"n1": {}, "n2": {K: b"row"}}})
    assert tale.numbers() == ["I5"]


def test_identical_replicas_pass():
    tale = Tale()
    tale.oracle.rows_at_rest({"7": {"n1": {K: b"row"}, "n2": {K: b"row"}}})
    assert tale.numbers() == []


def test_row_on_a_non_replica_is_reported():
    tale = Tale()
    tale.oracle.strays_at_rest({"n4": [K]})
    assert tale.numbers() == ["I5"]


def test_undelivered_hint_is_reported():
    tale = Tale()
    tale.oracle.hints_at_rest({"n1": 0, "n2": 3})
    assert tale.numbers() == ["I9"]


# --- I6 ---------------------------------------------------------------------------------------


def test_strict_read_missing_an_acknowledged_write_is_reported():
    tale = Tale()
    tale.put("a1")
    tale.strict("a1")
    tale.strict_read()
    assert tale.numbers() == ["I6"]


def test_strict_read_may_return_a_successor_instead():
    tale = Tale()
    tale.put("b1", tale.put("a1"))
    tale.strict("a1")
    tale.strict_read("b1")
    assert tale.numbers() == []


def test_strict_read_may_miss_a_write_acknowledged_after_it_began():
    tale = Tale()
    before_ms = tale.now_ms
    tale.put("a1")
    tale.strict("a1")
    tale.strict_read(begun_ms=before_ms)
    assert tale.numbers() == []


def test_a_sloppy_write_may_be_missed():
    tale = Tale()
    tale.put("a1")
    tale.strict_read()
    assert tale.numbers() == []


def test_in_flight_delete_allows_an_empty_strict_read():
    tale = Tale()
    tale.put("a1")
    tale.strict("a1")
    tale.begin("d", tale.read("a1"), delete=True)
    tale.strict_read()
    assert tale.numbers() == []


def strictly_deleted() -> Tale:
    tale = Tale()
    tale.put("a1")
    tale.put("d", tale.read("a1"), delete=True)
    return tale


def test_strict_read_of_a_strictly_deleted_value_is_reported():
    tale = strictly_deleted()
    tale.strict("d")
    tale.strict_read("a1")
    assert tale.numbers() == ["I3"]


def test_strict_read_of_a_strictly_overwritten_value_is_reported():
    tale = Tale()
    tale.put("b1", tale.put("a1"))
    tale.strict("b1")
    tale.strict_read("a1")
    assert tale.numbers() == ["I6", "I6"], "b1 is missing, and a1 is present"


def test_a_sloppy_delete_may_be_missed_by_a_strict_read():
    tale = strictly_deleted()
    tale.strict_read("a1")
    assert tale.numbers() == []


def test_strict_read_may_miss_a_delete_acknowledged_after_it_began():
    tale = strictly_deleted()
    tale.strict("d")
    tale.strict_read("a1", begun_ms=tale.now_ms - 5)
    assert tale.numbers() == []


def test_non_monotonic_session_read_is_reported():
    tale = Tale()
    tale.put("a1")
    tale.put("b1")
    before = tale.read("a1", "b1")
    tale.oracle.session_read("c0", K, ["a1", "b1"], before, 99)
    assert tale.numbers() == []
    tale.oracle.session_read("c0", K, ["b1"], before, 99)
    assert tale.numbers() == ["I6"]


def test_session_read_may_return_a_successor_instead():
    tale = Tale()
    before = tale.put("a1")
    tale.put("b1", before)
    tale.oracle.session_read("c0", K, ["b1"], before, 99)
    assert tale.numbers() == []


def test_retry_duplicate_may_disappear_from_a_session():
    tale = Tale()
    tale.put("a1")
    tale.retried("a1")
    tale.oracle.session_read("c0", K, [], tale.read("a1"), 99)
    assert tale.numbers() == []


# --- I8 -----------------------------------------------------------------------------------------


def test_missing_acknowledged_set_element_is_reported():
    tale = Tale()
    tale.put("a1")
    tale.put("b1", status=INFO)
    tale.put("c1", status=FAIL)
    tale.oracle.set_read(K, ["a1"], tale.now_ms + 1, tale.now_ms)
    assert tale.numbers() == []
    tale.oracle.set_read(K, ["b1"], tale.now_ms + 1, tale.now_ms)
    assert tale.numbers() == ["I8"]


def test_low_w_set_element_may_be_lost_with_a_disk():
    tale = Tale()
    tale.put("a1")
    tale.oracle.writes["a1"].frail = True
    tale.oracle.set_read(K, [], tale.now_ms + 1, tale.now_ms)
    assert tale.numbers() == ["I8"], "no disk was lost"
    tale.oracle.note_loss(tale.now_ms)
    tale.oracle.set_read(K, [], tale.now_ms + 1, tale.now_ms)
    assert tale.numbers() == ["I8"], "no new violation after a disk loss"


def test_change_applied_by_two_attempts_is_reported():
    tale = Tale()
    for uid in ("a1", "a2", "b1"):
        tale.put(uid)
    for uid in ("a1", "a2"):
        tale.oracle.writes[uid].change = "a1"
    tale.oracle.writes["b1"].change = "b1"
    tale.oracle.writes["a1"].status = INFO
    tale.oracle.set_read(K, ["a2", "b1"], tale.now_ms + 1, tale.now_ms)
    assert tale.numbers() == []
    tale.oracle.set_read(K, ["a1", "a2", "b1"], tale.now_ms + 1, tale.now_ms)
    assert tale.numbers() == ["I7"]


# --- Puts in several rounds -------------------------------------------------------------------


def further(tale: Tale, uid: str, shown: list[str], doubtful: bool = False, flags: int = 0) -> None:
    covers = tale.read(*shown)
    tale.oracle.further(tale.oracle.writes[uid], covers, shown, doubtful, flags)


def test_later_round_of_a_put_supersedes_what_it_was_shown():
    tale = Tale()
    tale.put("a1")
    tale.begin("b1")
    further(tale, "b1", ["a1"])
    tale.end("b1")
    assert tale.rest("a1", "b1") == ["I4"]


def test_later_round_after_a_possibly_stored_one_may_or_may_not_supersede():
    for shown in (["b1"], ["a1", "b1"]):
        tale = Tale()
        tale.put("a1")
        tale.begin("b1")
        further(tale, "b1", ["a1"], doubtful=True)
        tale.end("b1")
        assert tale.rest(*shown) == []


def test_put_must_not_supersede_unread_siblings():
    for shown, broken in ((["a1", "a2", "b1"], []), (["a1", "b1"], ["I1"])):
        tale = Tale()
        tale.put("a1")
        tale.put("a2")
        tale.begin("b1")
        further(tale, "b1", ["a1", "a2"], flags=UNREAD)
        tale.end("b1")
        assert tale.rest(*shown) == broken


# --- I12, I13 -----------------------------------------------------------------------------------


def test_an_acknowledgement_without_enough_disks_is_reported():
    tale = Tale()
    tale.begin("a1")
    write = tale.oracle.writes["a1"]
    tale.oracle.on_disks(write, 2, ["n1", "n4"])
    assert tale.numbers() == []
    tale.oracle.on_disks(write, 2, ["n1"])
    assert tale.numbers() == ["I12"]


def test_disk_holding_a_successor_counts_as_holding_the_write():
    tale = Tale()
    tale.put("b1", tale.put("a1"))
    tale.put("c1")
    write = tale.oracle.writes["a1"]
    assert tale.oracle.covers(["b1"], write)
    assert not tale.oracle.covers(["c1"], write)
    assert not tale.oracle.covers([], write)


def test_an_operation_that_ends_after_its_deadline_is_reported():
    tale = Tale()
    tale.oracle.begin(("c0", 1), "get", 100)
    tale.oracle.end(("c0", 1), 100)
    assert tale.numbers() == []
    tale.oracle.begin(("c0", 2), "get", 100)
    tale.oracle.end(("c0", 2), 101)
    assert tale.numbers() == ["I13"]


def test_an_operation_that_never_ends_is_reported():
    tale = Tale()
    tale.oracle.begin(("c0", 1), "get", 100)
    tale.oracle.nothing_open(5_000)
    assert tale.numbers() == ["I13"]
