"""The data check accepts what a correct store may return, and detects each kind of error."""

from __future__ import annotations

import pytest

from dynamo.bench.engine import check as verify
from dynamo.bench.engine.history import ACKED, FAILED, UNKNOWN, History, ReadLog, WriteLog
from dynamo.bench.results.summary import staleness
from dynamo.bench.workloads.files import load
from dynamo.bench.workloads.values import UNTAGGED, CorruptValue, Tag, identify, value_of


class Scripted(History):
    """A history built from explicit times."""

    def __init__(self, workers: int = 2) -> None:
        self.writes = {writer: WriteLog() for writer in range(workers)}
        self.reads = {writer: ReadLog() for writer in range(workers)}

    def write(
        self, who: int, begun: float, ended: float, state: int = ACKED, key: int = 1, gone: int = 0
    ) -> Tag:
        log = self.writes[who]
        seq = log.begin(key, begun, gone)
        log.end(seq, ended, state)
        return who, seq

    def read(self, who: int, begun: float, ended: float, *tags: Tag, key: int = 1) -> None:
        self.reads[who].record(key, begun, ended, list(tags))

    def verdict(self, *there: Tag, key: int = 1) -> verify.CheckResult:
        return verify.verify(self, {key: list(there)})


# --- Values -----------------------------------------------------------------------------------


def test_a_value_names_its_write_and_any_damage_shows() -> None:
    value = value_of(17, 2, 345, 100)
    assert len(value) == 100
    assert identify(load("a"), 17, value) == (2, 345)
    damaged = value[:50] + b"?" + value[51:]
    for key, returned in ((18, value), (17, damaged), (17, b"hello"), (17, value[:-1]), (17, None)):
        with pytest.raises(CorruptValue, match=f"key {key} holds"):
            identify(load("a"), key, returned)


@pytest.mark.parametrize("size", [16, 100, 5_000])
def test_values_of_different_keys_differ(size: int) -> None:
    values = {value_of(key, 0, 0, size) for key in range(1_000)}
    assert len(values) == 1_000
    assert {len(value) for value in values} == {size}


# --- Lost -------------------------------------------------------------------------------------


def test_the_last_sequential_write_must_survive() -> None:
    history = Scripted()
    first, last = history.write(0, 1, 2), history.write(1, 3, 4)
    assert history.verdict(last).good
    assert history.verdict(first).lost == [f"key 1 lost the acknowledged write {last}"]
    assert len(history.verdict().lost) == 2


def test_any_concurrent_write_may_survive() -> None:
    history = Scripted()
    one, other = history.write(0, 1, 3), history.write(1, 2, 4)
    assert history.verdict(one).good
    assert history.verdict(other).good
    assert history.verdict(one, other).good
    assert len(history.verdict().lost) == 2


def test_a_chain_of_overlaps_explains_a_write_that_began_before() -> None:
    history = Scripted(3)
    history.write(0, 1, 2)
    history.write(1, 1.5, 9)  # a slow one, which may have replaced the first and been replaced
    last = history.write(2, 8, 10)
    assert history.verdict(last).good


def test_a_write_with_an_unknown_outcome_may_or_may_not_apply() -> None:
    history = Scripted()
    history.write(0, 1, 2)
    maybe = history.write(1, 1.2, 1.4, UNKNOWN)
    assert history.verdict(maybe).good  # it may have been applied at any time later
    assert not history.verdict().good
    only = Scripted()
    only.write(0, 1, 2, UNKNOWN)
    assert only.verdict().good


def test_a_delete_explains_an_empty_key_and_only_what_began_before_its_end() -> None:
    history = Scripted()
    history.write(0, 1, 2)
    history.write(1, 3, 4, gone=1)
    assert history.verdict().good
    back = history.write(0, 5, 6)
    assert history.verdict().lost == [f"key 1 lost the acknowledged write {back}"]


def test_untagged_values_are_checked_by_checksum() -> None:
    history = Scripted()
    for begun, checksum in ((1, 77), (3, 88), (5, 77)):
        _, seq = history.write(0, begun, begun + 1)
        history.writes[0].content[seq] = checksum
    assert history.verdict((UNTAGGED, 77)).good
    assert history.verdict((UNTAGGED, 88)).lost == ["key 1 lost the acknowledged write (0, 2)"]
    assert history.verdict((UNTAGGED, 77), (UNTAGGED, 99)).phantoms


# --- Phantoms ---------------------------------------------------------------------------------


def test_a_value_never_written_to_the_key_is_a_phantom() -> None:
    history = Scripted()
    here = history.write(0, 1, 2)
    elsewhere = history.write(0, 1, 2, key=2)
    failed = history.write(1, 1, 2, FAILED)
    for tag, words in (
        ((7, 0), "never written"),
        ((0, 99), "never written"),
        (elsewhere, "to key 2"),
        (failed, "definitely failed"),
    ):
        assert words in history.verdict(here, tag).phantoms[0]


def test_a_read_that_showed_a_phantom_or_the_future_is_found() -> None:
    history = Scripted()
    tag = history.write(0, 5, 6)
    history.read(1, 5.5, 5.8, tag)
    assert history.verdict(tag).good
    history = Scripted()
    tag = history.write(0, 5, 6)
    history.read(1, 1, 2, tag)
    assert "began after the read" in history.verdict(tag).phantoms[0]


# --- False siblings ---------------------------------------------------------------------------


def test_a_value_that_the_writer_had_read_is_a_false_sibling() -> None:
    history = Scripted()
    old = history.write(0, 1, 2)
    history.read(1, 3, 4, old)
    new = history.write(1, 5, 6)
    assert history.verdict(new).good
    assert "next to" in history.verdict(old, new).false_siblings[0]


def test_a_writer_has_seen_its_own_last_write() -> None:
    history = Scripted()
    old, new = history.write(0, 1, 2), history.write(0, 3, 4)
    assert history.verdict(old, new).false_siblings


def test_unread_siblings_may_remain() -> None:
    def findings_with(reads: bool) -> verify.CheckResult:
        history = Scripted()
        if reads:
            history.read(0, 0.1, 0.2)
        old, others = history.write(0, 1, 2), history.write(1, 1, 2)
        return history.verdict(old, others, history.write(0, 3, 4))

    assert findings_with(reads=False).good
    assert len(findings_with(reads=True).false_siblings) == 1


def test_a_plain_write_may_keep_the_siblings_of_a_shared_key() -> None:
    history = Scripted()
    old, others = history.write(0, 1, 2), history.write(1, 1, 2)
    history.read(0, 3, 4, old, others)
    final = {1: [old, others, history.write(0, 5, 6)]}
    assert verify.verify(history, final, has_plain_writes=True).good
    assert verify.verify(history, final).false_siblings


def test_a_false_sibling_in_a_read_during_the_run_is_found_too() -> None:
    history = Scripted()
    old, new = history.write(0, 1, 2), history.write(0, 3, 4)
    history.read(1, 5, 6, new, old)
    assert history.verdict(new).false_siblings


def test_possibly_unseen_values_may_remain_as_siblings() -> None:
    others = Scripted()
    assert others.verdict(others.write(0, 1, 2), others.write(1, 3, 4)).good
    overlapping = Scripted()  # its own, but both were under way at once
    assert overlapping.verdict(overlapping.write(0, 1, 3), overlapping.write(0, 2, 4)).good
    unsure = Scripted()
    assert unsure.verdict(unsure.write(0, 1, 2, UNKNOWN), unsure.write(0, 3, 4)).good
    behind = Scripted()  # a later read that did not show it: the context is that of this read
    old = behind.write(1, 1, 2)
    behind.read(0, 3, 4, old)
    behind.read(0, 5, 6)
    assert behind.verdict(old, behind.write(0, 7, 8)).good


def test_an_evicted_context_excuses_a_sibling() -> None:
    history = Scripted()
    old = history.write(0, 1, 2)
    for number in range(verify.MEMORY_OPS + 1):
        history.read(0, 3 + number * 1e-4, 3 + number * 1e-4, key=9)
    assert history.verdict(old, history.write(0, 5, 6)).good


# --- Carts and counters -----------------------------------------------------------------------


def test_every_acknowledged_item_must_be_in_its_cart() -> None:
    history = Scripted(1)
    log = history.writes[0]
    for state in (ACKED, UNKNOWN, FAILED):
        log.end(log.begin(5, 1.0, content=1), 2.0, state)
    for fields in ({"0.0": 1}, {"0.0": 1, "0.1": 1}):
        assert verify.verify_fields(history, {5: fields}, "item").good
    assert verify.verify_fields(history, {5: {"0.1": 1}}, "item").lost
    assert verify.verify_fields(history, {5: {"0.0": 1, "0.2": 1}}, "item").phantoms


def test_a_counter_lies_between_acknowledged_and_attempted() -> None:
    history = Scripted(1)
    log = history.writes[0]
    for count, state in ((1, ACKED), (2, ACKED), (3, UNKNOWN)):
        log.end(log.begin(5, 1.0, content=count), 2.0, state)
    verdicts = {
        count: verify.verify_fields(history, {5: {"w0": count}}, "count").good
        for count in (1, 2, 3, 4)
    }
    assert verdicts == {1: False, 2: True, 3: True, 4: False}


# --- Staleness --------------------------------------------------------------------------------


def test_a_read_is_stale_if_it_misses_the_newest_write_acknowledged_before_it_began() -> None:
    history = Scripted()
    old, new = history.write(0, 1, 2), history.write(0, 3, 4)
    history.read(1, 4.015, 4.1, new)
    history.read(1, 4.015, 4.1, old)
    history.read(1, 4.015, 4.1)
    history.read(1, 3.5, 3.6, old)  # the new one was not acknowledged yet
    counts = staleness(history, [(1, i) for i in range(len(history.reads[1]))])
    by_age = dict(zip([0, *counts["ages_ms"]], zip(counts["reads"], counts["stale"], strict=True),
                      strict=True))  # fmt: skip
    assert by_age[10] == (3, 2)
    assert by_age[1_000] == (1, 0)
    assert counts["share"] == 0.5


def test_a_read_that_shows_a_concurrent_or_unsure_write_instead_is_fresh() -> None:
    history = Scripted()
    history.write(0, 1, 3)
    history.read(1, 5, 6, history.write(1, 2, 2.5))
    history.read(1, 5, 6, history.write(1, 0, 0.5, UNKNOWN))
    assert staleness(history, [(1, i) for i in range(len(history.reads[1]))])["share"] == 0
