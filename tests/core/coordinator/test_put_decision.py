"""What each kind of put does to each kind of row."""

import pytest
from msgspec.structs import replace

from dynamo.core.base import messages as m
from dynamo.core.coordinator.put_decision import BucketRules, Defer, Refuse, Row, Store, decide
from dynamo.core.values import crdt, dvv
from dynamo.core.values.intents import Action, Intent, intent_of

A, B, NOW_MS, READ_MS = b"A" * 12, b"B" * 12, 1_000, 500
SIBLINGS, NEWEST = BucketRules(False, 0, 2), BucketRules(True, 0, 2)
COUNTER = crdt.encode(crdt.CrdtState(crdt.COUNTER, {}))


def value(name, flags=0, expires_ms=0, payload=b"v", stamp_ms=READ_MS):
    return name.encode().ljust(16), flags, stamp_ms, expires_ms, payload


# The client has seen the dot (A, 1), except with NONE.
NONE, SEEN, BOTH = {}, {A: 1}, {A: 1, B: 1}
READ, NEWER = (A, 1, [value("x")]), (B, 1, [value("y", stamp_ms=600)])
ROWS = {
    "empty": [],
    "read": [READ],
    "expired": [(A, 1, [value("x", expires_ms=900)])],
    "replaced": [(A, 1, []), NEWER],
    "deleted": [(A, 1, []), (B, 1, [value("d", dvv.TOMBSTONE, payload=b"")])],
    "siblings": [READ, NEWER],
    "with unread": [READ, (B, 1, [value("y", dvv.UNREAD)]), (b"C" * 12, 1, [value("z")])],
    "crdt": [(A, 1, [value("x", dvv.CRDT, payload=COUNTER)])],
}
ADD, REPLACE, UPDATE = Intent(Action.ADD_SIBLING), Intent(Action.REPLACE), Intent(Action.UPDATE)
OVERWRITE, IF_SAME = Intent(Action.OVERWRITE), Intent(Action.IF_SAME)
PLAIN, DELETE = replace(OVERWRITE, is_plain=True), replace(OVERWRITE, is_delete=True)
UNREAD, IF_EXISTS = replace(PLAIN, is_unread=True), Intent(Action.IF_EXISTS)
TOUCH, REWRITE = replace(IF_SAME, read_ms=READ_MS), Intent(Action.REWRITE, read_ms=READ_MS)
CONFLICT, NEED_ROW = Defer.CONFLICT, Defer.NEED_ROW

# The row and what is known, the put and its context, and the decision or the code of a refusal.
TABLE = [
    ("empty", "", OVERWRITE, NONE, Store(NONE)),
    ("read", "", OVERWRITE, SEEN, Store(SEEN)),
    ("read", "", PLAIN, NONE, CONFLICT),
    ("deleted", "", PLAIN, SEEN, CONFLICT),
    ("replaced", "has_put", PLAIN, SEEN, Store(SEEN)),
    ("replaced", "may_be_elsewhere", PLAIN, SEEN, Store(SEEN)),
    ("replaced", "newest", PLAIN, SEEN, Store(SEEN)),
    # D6
    ("read", "is_unchanged", PLAIN, NONE, Store(SEEN)),
    ("deleted", "is_unchanged", PLAIN, SEEN, Store(BOTH)),
    ("read", "is_unchanged", PLAIN, {B: 1}, Store(BOTH)),
    ("siblings", "is_unchanged", PLAIN, NONE, CONFLICT),
    ("read", "is_unchanged", OVERWRITE, NONE, CONFLICT),
    ("read", "is_unchanged", DELETE, NONE, CONFLICT),
    ("read", "is_unchanged", UNREAD, NONE, CONFLICT),
    ("read", "is_unchanged", replace(IF_SAME, is_plain=True), NONE, CONFLICT),
    ("read", "is_unchanged", replace(REPLACE, is_plain=True), NONE, Store(NONE)),
    # Siblings
    ("siblings", "", REPLACE, SEEN, Store(SEEN)),
    ("siblings", "", UNREAD, BOTH, Store(NONE, is_unread=True)),
    ("with unread", "", UNREAD, BOTH | {b"C" * 12: 1}, Store({B: 1}, is_unread=True)),
    ("read", "", UNREAD, SEEN, Store(SEEN)),
    ("read", "", replace(REPLACE, is_unread=True), NONE, Store(NONE, is_unread=True)),
    ("read", "", ADD, NONE, Store(NONE)),
    ("siblings", "", ADD, NONE, m.TOO_MANY_SIBLINGS),
    ("siblings", "newest", ADD, NONE, Store(NONE)),
    # Conditions
    ("read", "", IF_SAME, SEEN, Store(SEEN)),
    ("expired", "", IF_SAME, SEEN, Store(SEEN)),
    ("replaced", "", IF_SAME, SEEN, CONFLICT),
    ("replaced", "newest", IF_SAME, SEEN, CONFLICT),
    ("replaced", "may_be_elsewhere", IF_SAME, SEEN, Store(SEEN)),
    ("deleted", "may_be_elsewhere", IF_SAME, SEEN, m.TIMED_OUT),
    ("deleted", "may_be_elsewhere", replace(IF_SAME, is_delete=True), SEEN, Store(SEEN)),
    ("read", "", IF_EXISTS, SEEN, Store(SEEN)),
    ("expired", "", IF_EXISTS, SEEN, CONFLICT),
    ("empty", "", IF_EXISTS, SEEN, CONFLICT),
    ("empty", "can_fetch", IF_EXISTS, SEEN, NEED_ROW),
    ("siblings", "", IF_EXISTS, SEEN, CONFLICT),
    ("expired", "may_be_elsewhere", IF_EXISTS, SEEN, m.TIMED_OUT),
    # Rewrites
    ("read", "", TOUCH, SEEN, Store(SEEN)),
    ("expired", "", TOUCH, SEEN, CONFLICT),
    ("expired", "", replace(TOUCH, keeps_expiry=True), SEEN, Store(SEEN)),
    ("siblings", "", TOUCH, SEEN, CONFLICT),
    ("siblings", "", REWRITE, SEEN, Store(SEEN)),
    ("siblings", "newest", REWRITE, SEEN, CONFLICT),
    ("replaced", "", REWRITE, SEEN, CONFLICT),
    ("deleted", "", REWRITE, SEEN, CONFLICT),
    ("deleted", "", REWRITE, SEEN | {b"C" * 12: 1}, CONFLICT),
    ("deleted", "", Intent(Action.REWRITE), SEEN, Store(SEEN)),
    # CRDTs
    ("crdt", "", REPLACE, SEEN, m.WRONG_TYPE),
    ("crdt", "is_unchanged", PLAIN, NONE, m.WRONG_TYPE),
    ("crdt", "can_fetch may_be_behind", REPLACE, SEEN, NEED_ROW),
    ("crdt", "can_fetch may_be_behind", DELETE, SEEN, NEED_ROW),
    ("crdt", "can_fetch", DELETE, SEEN, Store(SEEN)),
    ("crdt", "can_fetch may_be_behind", replace(REPLACE, is_crdt=True), SEEN, Store(SEEN)),
    ("crdt", "has_put", REPLACE, NONE, Store(NONE)),
    ("crdt", "", UPDATE, NONE, Store(NONE)),
]


@pytest.mark.parametrize(("name", "facts", "intent", "context", "expected"), TABLE)
def test_decision(name, facts, intent, context, expected):
    row = Row(ROWS[name], NOW_MS, **{fact: True for fact in facts.split() if fact != "newest"})
    given = dict(context)
    decision = decide(row, intent, given, NEWEST if facts == "newest" else SIBLINGS)
    assert (decision.code if isinstance(decision, Refuse) else decision) == expected
    assert given == context


def put(mode, flags):
    return m.Put(1, 1, b"k", 0, 0, mode, b"", bytes(16), 0, 0, 0, flags, 0, b"v")


@pytest.mark.parametrize("action", Action)
def test_an_action_is_decoded_from_its_mode_and_flags(action):
    assert intent_of(put(action.mode, action.flags | m.SLOPPY)) == Intent(action)


@pytest.mark.parametrize(
    ("mode", "flags"),
    [(3, 0), (m.AUTO, m.UPDATE), (m.CAUSAL, m.UPDATE | m.DELETE), (m.AUTO, m.IF_EXISTS)],
)
def test_a_mode_and_flags_that_do_not_fit_have_no_intent(mode, flags):
    assert intent_of(put(mode, flags)) is None
