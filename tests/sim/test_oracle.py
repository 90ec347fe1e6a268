"""The simulator's oracle, tested with hand-written histories.

Each invariant has a history that the oracle must report under that invariant's id, and a similar
history that it must accept.
"""

from __future__ import annotations

import pytest

from dynamo.core.base.messages import UNREAD
from dynamo.sim.checkers.history import Scope
from dynamo.sim.checkers.oracle import FAIL, INFO, OK, Oracle

K = b"\x03simk"


class History:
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
    history = History()
    history.put("a1")
    history.put("b1")
    history.put("a2", history.read("a1", "b1"))
    history.put("c1")
    history.strict_read("a2", "c1")
    assert history.rest("a2", "c1") == []


# --- I1 ---------------------------------------------------------------------------------------


def test_missing_acknowledged_write_is_reported():
    history = History()
    history.put("a1")
    history.put("b1")
    assert history.rest("b1") == ["I1"]


def test_superseded_write_is_not_lost():
    history = History()
    history.put("b1", history.put("a1"))
    assert history.rest("b1") == []


def test_superseding_is_transitive():
    history = History()
    history.put("a1")
    history.put("b1", history.read("a1"))
    history.put("c1", history.read("b1"))
    assert history.rest("c1") == []


def test_write_with_unknown_outcome_may_be_absent():
    history = History()
    history.put("a1")
    history.put("b1", history.read("a1"), INFO)
    assert history.rest("a1") == []


def test_applied_write_with_unknown_outcome_supersedes_what_it_saw():
    history = History()
    history.put("a1")
    history.put("b1", history.read("a1"), INFO)
    assert history.rest("b1") == []


def test_absent_write_with_unknown_outcome_supersedes_nothing():
    history = History()
    history.put("a1")
    history.put("b1", history.read("a1"), INFO)
    history.put("c1")
    assert history.rest("c1") == ["I1"]


def test_a_deleted_value_is_not_lost():
    history = History()
    history.put("a1")
    history.put("d", history.read("a1"), delete=True)
    assert history.rest(held=("d",)) == []


def test_delete_does_not_supersede_unseen_writes():
    history = History()
    history.put("a1")
    seen = history.read("a1")
    history.put("b1")
    history.put("d", seen, delete=True)
    assert history.rest(held=("d",)) == ["I1"]


def test_put_without_a_context_supersedes_nothing():
    history = History()
    history.put("a1")
    history.put("b1", None)
    assert history.rest("b1") == ["I1"]


def test_committed_write_with_unknown_outcome_must_survive_without_disk_loss():
    history = History()
    history.put("a1", status=INFO)
    history.oracle.committed(history.oracle.writes["a1"])
    assert history.rest() == ["I1"]


def test_write_with_unknown_outcome_may_be_lost_with_a_disk():
    history = History()
    history.put("a1", status=INFO)
    history.oracle.committed(history.oracle.writes["a1"])
    history.oracle.note_loss(history.now_ms)
    assert history.rest() == []


def test_low_w_write_may_be_lost_only_with_a_disk():
    for lost, expected in ((False, ["I1"]), (True, [])):
        history = History()
        history.begin("a1")
        history.oracle.writes["a1"].frail = True
        history.end("a1")
        if lost:
            history.oracle.note_loss(history.now_ms)
        assert history.rest() == expected


def test_disk_loss_before_a_low_w_write_does_not_excuse_losing_it():
    history = History()
    history.oracle.note_loss(history.now_ms)
    history.begin("a1")
    history.oracle.writes["a1"].frail = True
    history.end("a1")
    assert history.rest() == ["I1"]


# --- I2 ---------------------------------------------------------------------------------------


def test_value_never_written_is_a_phantom():
    history = History()
    history.read("x9")
    assert history.numbers() == ["I2"]


def test_a_value_of_another_key_is_a_phantom():
    history = History()
    history.begin("o1", key=b"\x03simother")
    history.end("o1")
    history.read("o1")
    assert history.numbers() == ["I2"]


def test_reading_a_failed_write_is_reported():
    history = History()
    history.put("a1", status=FAIL)
    history.read("a1")
    assert history.numbers() == ["I2"]


def test_failing_a_write_that_was_already_read_is_reported():
    history = History()
    history.begin("a1")
    history.read("a1")
    history.end("a1", FAIL)
    assert history.numbers() == ["I2"]


def test_failed_write_present_at_rest_is_reported():
    history = History()
    history.put("a1", status=FAIL)
    assert "I2" in history.rest("a1")


def test_failed_write_on_disk_is_reported_even_if_invisible():
    history = History()
    history.put("a1")
    history.put("d", history.read("a1"), FAIL, delete=True)
    assert "I2" in history.rest("a1", held=("d",))


def test_failing_a_committed_write_is_reported():
    history = History()
    history.begin("a1")
    history.oracle.committed(history.oracle.writes["a1"])
    history.end("a1", FAIL)
    assert history.numbers() == ["I2"]


def test_committing_a_failed_write_is_reported():
    history = History()
    history.put("a1", status=FAIL)
    history.oracle.committed(history.oracle.writes["a1"])
    assert history.numbers() == ["I2"]


# --- I14 --------------------------------------------------------------------------------------


def test_altered_or_truncated_payload_is_reported():
    history = History()
    history.put("a1")
    history.oracle.writes["a1"].payload = b"\0a1\nfull"
    assert history.oracle.payloads(K, [(0, b"\0a1\nfull")], "here") == ["a1"]
    assert history.numbers() == []
    history.oracle.payloads(K, [(0, b"\0a1\nfu1l")], "here")
    history.oracle.payloads(K, [(0, b"\0a1\nful")], "here")
    assert history.numbers() == ["I14", "I14"]


def test_value_with_a_corrupt_id_is_a_phantom():
    history = History()
    history.put("a1")
    history.oracle.shown(K, history.oracle.payloads(K, [(0, b"\0a\xb1")], "here"), 5)
    assert history.numbers() == ["I2"]


# --- I3 ---------------------------------------------------------------------------------------


def test_a_deleted_value_that_is_back_at_rest_is_a_resurrection():
    history = History()
    history.put("a1")
    history.put("d", history.read("a1"), delete=True)
    assert history.rest("a1", held=("d",)) == ["I3"]


def test_write_concurrent_with_a_delete_may_survive():
    history = History()
    history.put("a1")
    seen = history.read("a1")
    history.put("b1")
    history.put("d", seen, delete=True)
    assert history.rest("b1", held=("d",)) == []


def test_unapplied_delete_with_unknown_outcome_lets_the_value_survive():
    history = History()
    history.put("a1")
    history.put("d", history.read("a1"), INFO, delete=True)
    assert history.rest("a1") == []


# --- I4 ---------------------------------------------------------------------------------------


def test_value_returned_with_its_successor_is_a_false_conflict():
    history = History()
    history.put("b1", history.put("a1"))
    history.read("a1", "b1")
    assert history.numbers() == ["I4"]


def test_concurrent_values_are_a_true_conflict():
    history = History()
    history.put("a1")
    history.put("b1")
    history.read("a1", "b1")
    assert history.numbers() == []


def test_a_stale_read_alone_is_allowed():
    history = History()
    history.put("b1", history.put("a1"))
    history.read("a1")
    assert history.numbers() == []


def test_superseded_value_present_at_rest_is_reported():
    history = History()
    history.put("b1", history.put("a1"))
    assert history.rest("a1", "b1") == ["I4"]


def test_one_value_shown_twice_is_a_false_conflict():
    history = History()
    history.put("a1")
    history.read("a1", "a1")
    assert history.numbers() == ["I4"]


def test_duplicate_of_a_retried_put_is_counted_but_allowed():
    history = History()
    history.put("b1", history.put("a1"))
    history.retried("a1")
    history.read("a1", "b1")
    assert history.numbers() == []
    assert history.oracle.retry_siblings == 1


@pytest.mark.parametrize(("delete", "number"), [(True, "I3"), (False, "I4")])
@pytest.mark.parametrize("cause", ["", "earlier loss", "loss", "few ids", "eviction"])
def test_retried_put_may_be_back_at_rest_only_if_its_id_was_lost(delete, number, cause):
    history = History()
    if cause == "earlier loss":
        history.oracle.note_loss(history.now_ms)
    history.put("b1", history.put("a1"), delete=delete)
    history.retried("a1")
    if cause == "loss":
        history.oracle.note_loss(history.now_ms)
    history.oracle.has_few_ids = cause == "few ids"
    if cause == "eviction":
        history.oracle.evicted_ms = history.now_ms
    is_excused = cause in ("loss", "eviction")
    assert history.rest("a1", held=("b1",)) == ([] if is_excused else [number])
    assert history.oracle.exemptions == ({"resent_put": 1} if is_excused else {})


def test_exemption_counts_only_if_it_excuses_a_violation():
    for shown, exemptions in ((["a1"], {}), ([], {"low_w": 1})):
        history = History()
        history.put("a1")
        history.retried("a1")
        history.oracle.writes["a1"].frail = True
        history.oracle.note_loss(history.now_ms)
        assert history.rest(*shown) == []
        assert history.oracle.exemptions == exemptions


def test_retry_duplicate_is_reported_if_no_message_was_lost():
    history = History(cuts=False)
    history.put("b1", history.put("a1"))
    history.retried("a1")
    history.read("a1", "b1")
    assert history.numbers() == ["I4"]


def test_retry_duplicate_is_allowed_only_after_a_host_was_cut_off():
    """Only then can a node have taken the first attempt without the other replicas knowing."""
    for since_ms, expected in ((0, []), (30, ["I4"])):
        history = History(cuts=False)
        history.put("b1", history.put("a1"))
        history.retried("a1")
        history.oracle.unheard_ms = since_ms
        history.read("a1", "b1")
        assert history.numbers() == expected


def test_reissued_put_may_reappear_but_not_be_doubled_or_lost():
    """The put was reissued because a peer took its dot for a reused one."""
    for cuts, uids, expected in ((True, "ab", []), (True, "aa", ["I4"]), (False, "ab", ["I4"])):
        history = History(cuts)
        history.put("b", history.put("a"))
        history.oracle.writes["a"].needs_put_id = True
        history.read(*uids)
        assert history.numbers() == expected
    history = History()
    history.put("a")
    history.oracle.writes["a"].needs_put_id = True
    assert history.rest() == ["I1"]


def test_single_writer_must_see_only_its_last_write():
    history = History()
    history.put("a2", history.put("a1"))
    history.oracle.lone_read(K, ["a2"], "a2", history.now_ms)
    assert history.numbers() == []
    history.oracle.lone_read(K, ["a1", "a2"], "a2", history.now_ms)
    assert history.numbers() == ["I4"]


@pytest.mark.parametrize(
    ("read", "numbers"),
    [(Scope("eu", 1), ["I6", "I4"]), (Scope("us", 2), ["I6", "I4"]), (Scope("us", 1), [])],
)
def test_single_writer_may_miss_its_last_write_only_in_another_site(read, numbers):
    history = History()
    history.oracle.site_count = 2
    history.put("a2", history.put("a1"))
    history.oracle.writes["a2"].scope = Scope("eu", 1)
    history.oracle.lone_read(K, ["a1"], "a2", history.now_ms, read)
    assert history.numbers() == numbers


@pytest.mark.parametrize(("site", "numbers"), [("eu", []), ("us", ["I4"])])
def test_single_writer_may_have_missed_its_earlier_write_only_in_another_site(site, numbers):
    history = History()
    history.oracle.site_count = 2
    history.put("a1")
    history.put("a2")
    history.oracle.writes["a1"].scope = Scope(site, 1)
    history.oracle.writes["a2"].scope = Scope("us", 1)
    history.oracle.lone_read(K, ["a1", "a2"], "a2", history.now_ms, Scope("us", 1))
    assert history.numbers() == numbers


def test_single_writer_may_see_its_own_write_with_unknown_outcome():
    history = History()
    history.put("a1", status=INFO)
    history.put("a2")
    history.oracle.lone_read(K, ["a1", "a2"], "a2", history.now_ms)
    assert history.numbers() == []


# --- I5, I9 -----------------------------------------------------------------------------------


def test_nodes_returning_different_values_have_not_converged():
    history = History()
    history.put("a1")
    history.put("b1")
    history.oracle.at_rest(K, {"n1": ["a1", "b1"], "n2": ["b1"]}, ["a1", "b1"])
    assert history.numbers() == ["I5"]


def test_the_order_of_siblings_does_not_matter():
    history = History()
    history.put("a1")
    history.put("b1")
    history.oracle.at_rest(K, {"n1": ["a1", "b1"], "n2": ["b1", "a1"]}, ["a1", "b1"])
    assert history.numbers() == []


def test_replicas_with_different_bytes_are_reported():
    history = History()
    rows = {"n1": {K: b"row"}, "n2": {K: b"row"}, "n3": {K: b"other"}}
    history.oracle.rows_at_rest({"7": rows})
    assert history.numbers() == ["I5"]


def test_row_missing_on_one_replica_is_reported():
    history = History()
    history.oracle.rows_at_rest({"7": {"n1": {}, "n2": {K: b"row"}}})
    assert history.numbers() == ["I5"]


def test_identical_replicas_pass():
    history = History()
    history.oracle.rows_at_rest({"7": {"n1": {K: b"row"}, "n2": {K: b"row"}}})
    assert history.numbers() == []


def test_row_on_a_non_replica_is_reported():
    history = History()
    history.oracle.strays_at_rest({"n4": [K]})
    assert history.numbers() == ["I5"]


def test_undelivered_hint_is_reported():
    history = History()
    history.oracle.hints_at_rest({"n1": 0, "n2": 3})
    assert history.numbers() == ["I9"]


# --- I6 ---------------------------------------------------------------------------------------


def test_strict_read_missing_an_acknowledged_write_is_reported():
    history = History()
    history.put("a1")
    history.strict("a1")
    history.strict_read()
    assert history.numbers() == ["I6"]


def test_strict_read_may_return_a_successor_instead():
    history = History()
    history.put("b1", history.put("a1"))
    history.strict("a1")
    history.strict_read("b1")
    assert history.numbers() == []


def test_strict_read_may_miss_a_write_acknowledged_after_it_began():
    history = History()
    before_ms = history.now_ms
    history.put("a1")
    history.strict("a1")
    history.strict_read(begun_ms=before_ms)
    assert history.numbers() == []


def test_a_sloppy_write_may_be_missed():
    history = History()
    history.put("a1")
    history.strict_read()
    assert history.numbers() == []


def test_in_flight_delete_allows_an_empty_strict_read():
    history = History()
    history.put("a1")
    history.strict("a1")
    history.begin("d", history.read("a1"), delete=True)
    history.strict_read()
    assert history.numbers() == []


def strictly_deleted() -> History:
    history = History()
    history.put("a1")
    history.put("d", history.read("a1"), delete=True)
    return history


def test_strict_read_of_a_strictly_deleted_value_is_reported():
    history = strictly_deleted()
    history.strict("d")
    history.strict_read("a1")
    assert history.numbers() == ["I3"]


def test_strict_read_of_a_strictly_overwritten_value_is_reported():
    history = History()
    history.put("b1", history.put("a1"))
    history.strict("b1")
    history.strict_read("a1")
    assert history.numbers() == ["I6", "I6"], "b1 is missing, and a1 is present"


def test_a_sloppy_delete_may_be_missed_by_a_strict_read():
    history = strictly_deleted()
    history.strict_read("a1")
    assert history.numbers() == []


def test_strict_read_may_miss_a_delete_acknowledged_after_it_began():
    history = strictly_deleted()
    history.strict("d")
    history.strict_read("a1", begun_ms=history.now_ms - 5)
    assert history.numbers() == []


def test_non_monotonic_session_read_is_reported():
    history = History()
    history.put("a1")
    history.put("b1")
    before = history.read("a1", "b1")
    history.oracle.session_read("c0", K, ["a1", "b1"], before, 99)
    assert history.numbers() == []
    history.oracle.session_read("c0", K, ["b1"], before, 99)
    assert history.numbers() == ["I6"]


def test_session_read_may_return_a_successor_instead():
    history = History()
    before = history.put("a1")
    history.put("b1", before)
    history.oracle.session_read("c0", K, ["b1"], before, 99)
    assert history.numbers() == []


def test_retry_duplicate_may_disappear_from_a_session():
    history = History()
    history.put("a1")
    history.retried("a1")
    history.oracle.session_read("c0", K, [], history.read("a1"), 99)
    assert history.numbers() == []


# --- I8 -----------------------------------------------------------------------------------------


def test_missing_acknowledged_set_element_is_reported():
    history = History()
    history.put("a1")
    history.put("b1", status=INFO)
    history.put("c1", status=FAIL)
    history.oracle.set_read(K, ["a1"], history.now_ms + 1, history.now_ms)
    assert history.numbers() == []
    history.oracle.set_read(K, ["b1"], history.now_ms + 1, history.now_ms)
    assert history.numbers() == ["I8"]


def test_low_w_set_element_may_be_lost_with_a_disk():
    history = History()
    history.put("a1")
    history.oracle.writes["a1"].frail = True
    history.oracle.set_read(K, [], history.now_ms + 1, history.now_ms)
    assert history.numbers() == ["I8"], "no disk was lost"
    history.oracle.note_loss(history.now_ms)
    history.oracle.set_read(K, [], history.now_ms + 1, history.now_ms)
    assert history.numbers() == ["I8"], "no new violation after a disk loss"


def test_change_applied_by_two_attempts_is_reported():
    history = History()
    for uid in ("a1", "a2", "b1"):
        history.put(uid)
    for uid in ("a1", "a2"):
        history.oracle.writes[uid].change = "a1"
    history.oracle.writes["b1"].change = "b1"
    history.oracle.writes["a1"].status = INFO
    history.oracle.set_read(K, ["a2", "b1"], history.now_ms + 1, history.now_ms)
    assert history.numbers() == []
    history.oracle.set_read(K, ["a1", "a2", "b1"], history.now_ms + 1, history.now_ms)
    assert history.numbers() == ["I7"]


# --- Puts in several rounds -------------------------------------------------------------------


def further(
    history: History, uid: str, shown: list[str], doubtful: bool = False, flags: int = 0
) -> None:
    covers = history.read(*shown)
    history.oracle.further(history.oracle.writes[uid], covers, shown, doubtful, flags)


def test_later_round_of_a_put_supersedes_what_it_was_shown():
    history = History()
    history.put("a1")
    history.begin("b1")
    further(history, "b1", ["a1"])
    history.end("b1")
    assert history.rest("a1", "b1") == ["I4"]


def test_later_round_after_a_possibly_stored_one_may_or_may_not_supersede():
    for shown in (["b1"], ["a1", "b1"]):
        history = History()
        history.put("a1")
        history.begin("b1")
        further(history, "b1", ["a1"], doubtful=True)
        history.end("b1")
        assert history.rest(*shown) == []


def test_put_must_not_supersede_unread_siblings():
    for shown, broken in ((["a1", "a2", "b1"], []), (["a1", "b1"], ["I1"])):
        history = History()
        history.put("a1")
        history.put("a2")
        history.begin("b1")
        further(history, "b1", ["a1", "a2"], flags=UNREAD)
        history.end("b1")
        assert history.rest(*shown) == broken


def test_retried_put_is_an_unread_sibling_unless_it_has_been_superseded():
    for is_superseded, broken in ((True, []), (False, ["I1"])):
        history = History()
        seen = history.put("a1")
        history.retried("a1")
        history.put("a2", seen if is_superseded else 0)
        history.begin("b1")
        further(history, "b1", ["a1", "a2"], flags=UNREAD)
        history.end("b1")
        assert history.rest("b1")[:1] == broken


# --- I12, I13 -----------------------------------------------------------------------------------


def test_an_acknowledgement_without_enough_disks_is_reported():
    history = History()
    history.begin("a1")
    write = history.oracle.writes["a1"]
    history.oracle.on_disks(write, 2, ["n1", "n4"])
    assert history.numbers() == []
    history.oracle.on_disks(write, 2, ["n1"])
    assert history.numbers() == ["I12"]


def test_an_operation_that_ends_after_its_deadline_is_reported():
    history = History()
    history.oracle.begin(("c0", 1), "get", 100)
    history.oracle.end(("c0", 1), 100)
    assert history.numbers() == []
    history.oracle.begin(("c0", 2), "get", 100)
    history.oracle.end(("c0", 2), 101)
    assert history.numbers() == ["I13"]


def test_an_operation_that_never_ends_is_reported():
    history = History()
    history.oracle.begin(("c0", 1), "get", 100)
    history.oracle.nothing_open(5_000)
    assert history.numbers() == ["I13"]


def test_a_further_round_keeps_the_doubt_about_what_a_named_put_replaced() -> None:
    """The CONFLICT lists only the concurrent value, although its context covers all three."""
    oracle = Oracle()
    first, concurrent, unrelated = (oracle.begin_write(b"k", uid, 0, 1) for uid in "abc")
    uncertain = oracle.begin_write(b"k", "d", first.bit, 2)
    last = oracle.begin_write(b"k", "e", first.bit, 3)
    oracle.name(last, uncertain)
    oracle.further(last, concurrent.bit, ["b"], doubtful=False, flags=0)
    written = first.bit | concurrent.bit | unrelated.bit
    assert oracle.missing(b"k", written, oracle.seen(b"k", ["e"])) == [unrelated]
