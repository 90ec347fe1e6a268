"""Each rule of `history` rejects a hand-written bad history, and accepts similar good ones."""

import pytest

from tests.shared_keys import history as rules
from tests.shared_keys.history import GENERAL_RULES, Call, History, Rule, Scope, violations

pytestmark = pytest.mark.thorough

READ, IF_UNCHANGED, CURRENT, ALL = Scope.READ, Scope.IF_UNCHANGED, Scope.CURRENT, Scope.ALL


# Each value is one letter, so "ab" stands for two siblings.
def put(start: float, end: float, value: str, scope: Scope = READ, replaced: str = "") -> Call:
    return Call(start, end, scope=scope, stored=value, replaced=tuple(replaced))


def delete(start: float, end: float, scope: Scope, replaced: str = "") -> Call:
    return Call(start, end, scope=scope, replaced=tuple(replaced))


def read(start: float, end: float, values: str) -> Call:
    return Call(start, end, returned=tuple(values))


def read_newest(start: float, end: float, value: str) -> Call:
    return Call(start, end, returned=(value,), hides_siblings=True)


def increment(start: float, end: float, total: int | None = None) -> Call:
    return Call(start, end, is_increment=True, total=total)


def read_total(start: float, end: float, total: int) -> Call:
    return Call(start, end, total=total)


A = put(1, 2, "a")

BAD: dict[Rule, dict[str, History]] = {
    rules.lost_values: {
        "without a write": [A, read(3, 4, "")],
        "by a put that had not read it": [A, put(3, 4, "b"), read(5, 6, "b")],
        "by an add": [A, put(3, 4, "b", IF_UNCHANGED), read(5, 6, "b")],
        "by an earlier delete": [delete(0, 0.5, ALL), A, read(3, 4, "")],
        "by its own put": [put(1, 2, "a", ALL), read(3, 4, "")],
        "before its delete": [A, read(3, 4, ""), delete(5, 6, ALL)],
    },
    rules.revived_values: {
        "after a put": [A, put(3, 4, "b", READ, "a"), read_newest(5, 6, "a")],
        "after a pop": [A, delete(3, 4, IF_UNCHANGED, "a"), read(5, 6, "a")],
        "after a delete without a read": [A, delete(3, 4, ALL), read(5, 6, "a")],
    },
    rules.false_siblings: {
        "during a put": [A, put(3, 6, "b", READ, "a"), read(4, 5, "ba")],
        "during an overwrite": [A, put(3, 6, "b", ALL), read(4, 5, "ba")],
    },
    rules.unwritten_values: {
        "of a rejected write": [Call(1, 2, is_rejected=True), read(3, 4, "a")],
        "of a later write": [read(0, 0.5, "a"), A],
    },
    rules.duplicate_values: {"in one read": [A, read(3, 4, "aa")]},
    rules.double_winners: {
        "put and pop": [A, put(3, 5, "b", IF_UNCHANGED, "a"), delete(4, 6, IF_UNCHANGED, "a")],
    },
    rules.wrong_totals: {
        "lost increment": [increment(1, 3), increment(2, 4), read_total(5, 6, 1)],
        "repeated increment": [increment(1, 2), read_total(3, 4, 2), increment(5, 6)],
        "without its own increment": [increment(1, 2, total=0)],
        "returned twice": [increment(1, 3, total=1), increment(2, 4, total=1)],
    },
    rules.unexpected_siblings: {"two values": [A, put(1, 2, "b"), read(3, 4, "ab")]},
    rules.stale_reads: {
        "older value": [A, put(3, 4, "b"), read_newest(5, 6, "a")],
        "older first sibling": [A, put(3, 4, "b"), read(5, 6, "ab")],
        "no value": [A, read(3, 4, "")],
    },
}
GOOD: dict[Rule, dict[str, History]] = {
    rules.lost_values: {
        "not yet acknowledged": [A, read(1.5, 3, "")],
        "read and replaced": [A, put(3, 6, "b", READ, "a"), read(4, 5, "b")],
        "overlapping plain put": [put(0, 1.5, "b", CURRENT), A, read(3, 4, "b")],
        "deleted during the read": [A, read(3, 5, ""), delete(4, 6, ALL)],
        "hidden sibling": [A, put(3, 4, "b"), read_newest(5, 6, "b")],
    },
    rules.revived_values: {
        "during its delete": [A, delete(3, 5, ALL), read(4, 6, "a")],
        "overlapping its delete": [A, delete(1.5, 3, ALL), read(4, 5, "a")],
        "unread by its delete": [A, delete(3, 4, READ), read(5, 6, "a")],
    },
    rules.false_siblings: {
        "unread value": [A, put(3, 4, "b"), read(5, 6, "ba")],
        "kept by a plain put": [A, put(1, 2, "b"), put(3, 4, "c", CURRENT), read(5, 6, "cba")],
    },
    rules.unwritten_values: {"not yet acknowledged": [read(0, 1.5, "a"), A]},
    rules.duplicate_values: {"in two reads": [A, read(3, 4, "a"), read(5, 6, "a")]},
    rules.double_winners: {
        "in turn": [A, put(3, 5, "b", IF_UNCHANGED, "a"), delete(4, 6, IF_UNCHANGED, "b")],
        "one is unconditional": [A, put(3, 5, "b", IF_UNCHANGED, "a"), put(4, 6, "c", READ, "a")],
    },
    rules.wrong_totals: {
        "in any order": [increment(1, 3, total=2), increment(2, 4, total=1), read_total(5, 6, 2)],
        "during an increment": [increment(1, 6), read_total(2, 3, 0), read_total(4, 5, 1)],
    },
    rules.unexpected_siblings: {"one value": [A, read(3, 4, "a")]},
    rules.stale_reads: {
        "during the newer put": [A, put(3, 5, "b"), read_newest(4, 6, "a")],
        "overlapping puts": [A, put(1.5, 3, "b"), read_newest(4, 5, "a")],
        "in the same millisecond": [A, put(2.0005, 3, "b"), read_newest(4, 5, "a")],
    },
}


def cases(histories: dict[Rule, dict[str, History]]) -> list:
    return [
        pytest.param(rule, history, id=f"{rule.__name__}: {name}")
        for rule, named in histories.items()
        for name, history in named.items()
    ]


@pytest.mark.parametrize(("rule", "history"), cases(BAD))
def test_a_rule_rejects_a_bad_history(rule: Rule, history: History) -> None:
    assert violations(history, [rule])


@pytest.mark.parametrize(("rule", "history"), cases(GOOD))
def test_the_rules_accept_a_good_history(rule: Rule, history: History) -> None:
    assert not violations(history, [rule, *GENERAL_RULES])


def test_every_general_rule_has_good_and_bad_histories() -> None:
    assert set(GENERAL_RULES) <= BAD.keys() == GOOD.keys()


def test_under_last_write_wins_a_put_replaces_a_value_that_it_has_not_read() -> None:
    replaced = rules.under_last_write_wins([A, put(3, 4, "b"), read(5, 6, "b")])
    assert not violations(replaced, GENERAL_RULES)
    kept = rules.under_last_write_wins([A, put(3, 4, "b"), read(5, 6, "a")])
    assert rules.revived_values in violations(kept, GENERAL_RULES)


def test_under_last_write_wins_a_conditional_write_must_have_read_what_it_replaces() -> None:
    history = rules.under_last_write_wins([A, put(3, 4, "b", IF_UNCHANGED), read(5, 6, "b")])
    assert rules.lost_values in violations(history, GENERAL_RULES)


def test_only_overlapping_writes_of_different_processes_count_as_contended() -> None:
    first = Call(1, 3, process="p", scope=ALL)
    assert rules.contended_writes([first, Call(2, 4, process="q", is_increment=True)]) == 2
    assert rules.contended_writes([first, Call(2, 4, process="p", scope=ALL)]) == 0
    assert rules.contended_writes([first, Call(4, 5, process="q", scope=ALL)]) == 0
    assert rules.contended_writes([first, Call(2, 4, process="q", returned=())]) == 0
