"""What each kind of put does to each kind of row."""

import pytest
from msgspec.structs import replace

from dynamo.core.base import messages as m
from dynamo.core.cluster import items
from dynamo.core.coordinator.put_decision import Defer, Row, Store, decide, value_to_store
from dynamo.core.coordinator.requests import Rejected
from dynamo.core.values import crdt, dvv
from dynamo.core.values.intents import Action, Intent, intent_of

A, B, C, NOW_MS, READ_MS = b"A" * 12, b"B" * 12, b"C" * 12, 1_000, 500
SIBLINGS, NEWEST = items.Properties(), items.Properties(conflicts=items.NEWEST)
COUNTER = crdt.encode(crdt.CrdtState(crdt.COUNTER, {}))


def value(name, flags=0, expires_ms=0, payload=b"v", stamp_ms=READ_MS):
    return name.encode().ljust(16), flags, stamp_ms, expires_ms, payload


# The client has seen the dot (A, 1), except with NONE.
NONE, SEEN, BOTH, ALL = {}, {A: 1}, {A: 1, B: 1}, {A: 1, B: 1, C: 1}
READ, NEWER = (A, 1, [value("x")]), (B, 1, [value("y", stamp_ms=600)])
ROWS = {
    "empty": [],
    "read": [READ],
    "expired": [(A, 1, [value("x", expires_ms=900)])],
    "replaced": [(A, 1, []), NEWER],
    "deleted": [(A, 1, []), (B, 1, [value("d", dvv.TOMBSTONE, payload=b"")])],
    "siblings": [READ, NEWER],
    "with unread": [READ, (B, 1, [value("y", dvv.UNREAD)]), (C, 1, [value("z")])],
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
    # D8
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
    ("siblings", "", UNREAD, BOTH, Store(NONE, BOTH)),
    ("with unread", "", UNREAD, ALL, Store({B: 1}, ALL)),
    ("read", "", UNREAD, SEEN, Store(SEEN)),
    ("read", "", replace(REPLACE, is_unread=True), NONE, Store(NONE, NONE)),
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
    ("expired", "", replace(TOUCH, expiry_flags=m.KEEP_TTL), SEEN, Store(SEEN)),
    ("siblings", "", TOUCH, SEEN, CONFLICT),
    ("siblings", "", REWRITE, SEEN, Store(SEEN)),
    ("siblings", "newest", REWRITE, SEEN, CONFLICT),
    ("replaced", "", REWRITE, SEEN, CONFLICT),
    ("deleted", "", REWRITE, SEEN, CONFLICT),
    ("deleted", "", REWRITE, SEEN | {C: 1}, CONFLICT),
    ("deleted", "", Intent(Action.REWRITE), SEEN, Store(SEEN)),
    # CRDTs
    ("crdt", "", REPLACE, SEEN, m.WRONG_TYPE),
    ("crdt", "is_unchanged", PLAIN, NONE, m.WRONG_TYPE),
    ("crdt", "can_fetch", REPLACE, SEEN, Defer.NEED_ROW),
    ("crdt", "can_fetch", DELETE, SEEN, Defer.NEED_ROW),
    ("crdt", "", DELETE, SEEN, Store(SEEN)),
    ("crdt", "can_fetch", replace(REPLACE, is_crdt=True), SEEN, Store(SEEN)),
    ("crdt", "has_put", REPLACE, NONE, Store(NONE)),
    ("crdt", "", UPDATE, NONE, Store(NONE)),
]


@pytest.mark.parametrize(("name", "facts", "intent", "context", "expected"), TABLE)
def test_decision(name, facts, intent, context, expected):
    row = Row(ROWS[name], NOW_MS, 2, **{fact: True for fact in facts.split() if fact != "newest"})
    given = dict(context)
    decision = decide(row, intent, given, NEWEST if facts == "newest" else SIBLINGS)
    assert (decision.code if isinstance(decision, Rejected) else decision) == expected
    assert given == context


@pytest.mark.parametrize(("count", "intent", "context"), [(1, PLAIN, NONE), (2, UNREAD, BOTH)])
def test_an_overwrite_keeps_the_expiry_of_values_that_it_has_not_read(count, intent, context):
    clock = [(actor, 1, [value(str(actor), expires_ms=5_000)]) for actor in (A, B)[:count]]
    row, intent = Row(clock, NOW_MS, 2, is_unchanged=True), replace(intent, expiry_flags=m.KEEP_TTL)
    store = decide(row, intent, context, SIBLINGS)
    stored = value_to_store(value("v", expires_ms=9_000), row, intent, store, SIBLINGS, NOW_MS)
    assert stored[dvv.EXPIRES_MS] == 5_000


def put(mode, flags):
    return m.Put(1, 1, b"k", 0, 0, mode, b"", bytes(16), 0, 0, 0, flags, 0, b"v")


@pytest.mark.parametrize("action", Action)
def test_an_action_is_decoded_from_its_mode_and_flags(action):
    assert intent_of(put(action.mode, action.flags | m.SLOPPY)).action is action


@pytest.mark.parametrize(
    ("mode", "flags"),
    [(3, 0), (m.AUTO, m.UPDATE), (m.CAUSAL, m.UPDATE | m.DELETE), (m.AUTO, m.IF_EXISTS)],
)
def test_a_mode_and_flags_that_do_not_fit_have_no_intent(mode, flags):
    assert intent_of(put(mode, flags)) is None
