"""Real client processes share hot keys of a healthy ring, and their history keeps the rules.

Threads, asyncio tasks, HTTP clients and Redis clients work in rounds. Each round has new keys, so
that every key has a short and contended history. A test runs rounds until it has seen enough
contention, however fast the machine is.
"""

import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

import pytest

import dynamo
from dynamo.merge import union
from tests.shared_keys import history as rules
from tests.shared_keys.callers import Round
from tests.shared_keys.history import GENERAL_RULES, Call, History, Rule, Scope, violations
from tests.shared_keys.worker_pool import (
    DATABASES,
    CoordinatorChanged,
    WorkerPool,
    worker_pool,
    workers_with,
)

pytestmark = [pytest.mark.heavy, pytest.mark.net, pytest.mark.timeout(300)]

KEYS, STEPS = 2, 6  # in a round; the steps are those of each caller
ROUNDS_MIN, ROUNDS_MAX = 6, 100
CONTENDED_WRITES_MIN = 100
MANY_SIBLINGS = 8  # from which a merging get writes back even if the key has changed


class Workload(NamedTuple):
    actions: str  # the first one also reads the final state of each key
    rules: tuple[Rule, ...] = GENERAL_RULES
    uses_requests: bool = True
    siblings_min: int = 0  # which some read must return
    rejections_min: int = 0
    rounds_min: int = ROUNDS_MIN


ONE_VALUE_RULES = (*GENERAL_RULES, rules.unexpected_siblings)
PLAIN = "put put put_many delete delete_many"
AFTER_READ = (
    "get_then_put get_then_put_twice get_then_delete put_with_context get_many_then_put_many"
)
CONDITIONAL = "add put_if_match modify pop setdefault"

PLAIN_WRITES = Workload(f"read get {PLAIN}", ONE_VALUE_RULES)
WRITES_AFTER_READS = Workload(f"read get {AFTER_READ} resolve", siblings_min=3)
CONDITIONAL_WRITES = Workload(
    f"read get {CONDITIONAL} getset getdel", ONE_VALUE_RULES, rejections_min=20
)
ALL_WRITES = f"read get {PLAIN} {AFTER_READ} {CONDITIONAL}"
NEWEST = Workload(
    "read get_newest get_newest get_newest put_with_newest put_sibling put_with_context",
    (rules.stale_reads, rules.unwritten_values),
    uses_requests=False,
    siblings_min=MANY_SIBLINGS,
    rounds_min=4 * ROUNDS_MIN,
)
APPENDS = Workload("get_list append append_with_union")
NUMBER = Workload("get_count increment_number increment_number")

# By name and conflict mode.
WORKLOADS = {
    ("plain writes", "siblings"): PLAIN_WRITES,
    ("writes after reads", "siblings"): WRITES_AFTER_READS,
    ("writes outside requests", "siblings"): WRITES_AFTER_READS._replace(uses_requests=False),
    ("conditional writes", "siblings"): CONDITIONAL_WRITES,
    ("conditional writes", "newest"): CONDITIONAL_WRITES,
    ("all writes", "siblings"): Workload(f"{ALL_WRITES} resolve", siblings_min=3),
    ("all writes", "newest"): Workload(ALL_WRITES, ONE_VALUE_RULES),
    ("merging with newest", "siblings"): NEWEST,
    ("merging with union", "siblings"): Workload("get_list get_then_put_list append_with_union"),
    ("appends", "siblings"): APPENDS,
    ("appends", "newest"): APPENDS,
    ("set", "siblings"): Workload("get_set add_element add_then_discard_element"),
    ("counter", "siblings"): Workload("get_count increment_counter increment_counter"),
    ("number", "siblings"): NUMBER,
    ("number", "newest"): NUMBER,
}
# A wrong action, the workload that it joins, the conflict mode, and a rule that it must break.
CONTROLS = [
    ("put_with_later_context", WRITES_AFTER_READS, "siblings", rules.lost_values),
    ("put_ignoring_context", WRITES_AFTER_READS, "siblings", rules.false_siblings),
    ("put_ignoring_if_match", CONDITIONAL_WRITES, "siblings", rules.unexpected_siblings),
    ("put_ignoring_if_match", CONDITIONAL_WRITES, "newest", rules.double_winners),
    ("add_despite_rejection", CONDITIONAL_WRITES, "newest", rules.unwritten_values),
    ("undo_delete", PLAIN_WRITES, "siblings", rules.revived_values),
    ("write_back_unconditionally", NEWEST, "siblings", rules.stale_reads),
    ("append_twice", APPENDS, "newest", rules.duplicate_values),
    ("increment_unconditionally", NUMBER, "newest", rules.wrong_totals),
]


@pytest.fixture(scope="module")
def pool() -> Iterator[WorkerPool]:
    with worker_pool() as started:
        yield started


def final_read(pool: WorkerPool, database: int, key: str, action: str) -> list[Call]:
    return pool.run(Round(database, [key], [action], steps=1), ["threads1"])


def rounds(pool: WorkerPool, workload: Workload, conflicts: str) -> Iterator[list[History]]:
    """Yield the histories of each round in which the coordinators did not change."""
    database, actions = DATABASES[conflicts], workload.actions.split()
    for _ in range(ROUNDS_MAX):
        keys = [pool.new_key() for _ in range(KEYS)]
        try:
            with pool.same_coordinators():
                calls = pool.run(Round(database, keys, actions, STEPS, workload.uses_requests))
                for key in keys:
                    calls += final_read(pool, database, key, actions[0])
        except CoordinatorChanged:
            continue
        if conflicts == "newest":
            calls = rules.under_last_write_wins(calls)
        yield [[call for call in calls if call.key == key] for key in keys]


def check(history: History, selected: tuple[Rule, ...]) -> None:
    if broken := violations(history, selected):
        summary = [f"{rule.__name__}: {text}" for rule, text in broken.items()]
        calls = sorted(history, key=lambda call: call.start)
        pytest.fail("\n".join([*summary, "The key's history:", *map(str, calls)]))


def required_events(workload: Workload) -> Counter[str]:
    """Return what a test must see to count as contended, and to have used all of its actions."""
    required = Counter(
        {
            f"{name} in {worker}": 1
            for name in workload.actions.split()
            for worker in workers_with(name)
        }
    )
    required["rounds"] = workload.rounds_min
    required["contended writes"] = CONTENDED_WRITES_MIN
    required["rejected writes"] = workload.rejections_min
    required["reads with enough siblings"] = 1 if workload.siblings_min else 0
    return required


def events_in(history: History, workload: Workload) -> Counter[str]:
    events = Counter(f"{call.action} in {call.process}" for call in history)
    events["contended writes"] = rules.contended_writes(history)
    events["rejected writes"] = sum(call.is_rejected for call in history)
    events["reads with enough siblings"] = sum(
        len(read.returned) >= workload.siblings_min for read in rules.reads(history)
    )
    return events


@pytest.mark.parametrize(("name", "conflicts"), WORKLOADS)
def test_a_contended_history_keeps_the_rules(pool: WorkerPool, name: str, conflicts: str) -> None:
    workload = WORKLOADS[name, conflicts]
    missing = required_events(workload)
    for histories in rounds(pool, workload, conflicts):
        for history in histories:
            check(history, workload.rules)
            missing -= events_in(history, workload)
        missing -= Counter(rounds=1)
        if not missing:
            break
    assert not missing


@pytest.mark.parametrize(
    ("action", "workload", "conflicts", "rule"),
    CONTROLS,
    ids=[f"{action}-{rule.__name__}" for action, *_, rule in CONTROLS],
)
def test_the_rules_reject_a_wrong_worker(
    pool: WorkerPool, action: str, workload: Workload, conflicts: str, rule: Rule
) -> None:
    wrong = workload._replace(actions=f"{workload.actions} {action}")
    assert any(
        rule in violations(history, workload.rules)
        for histories in rounds(pool, wrong, conflicts)
        for history in histories
    )


def append_against_other_processes(pool: WorkerPool, conflicts: str, timeout: float) -> History:
    """Run a `modify` with a merge function, which loses every race until its time is up."""
    database, key = DATABASES[conflicts], pool.new_key()
    appends, history = Round(database, [key], ["append"], steps=1), []

    def append_last(elements: list[str]) -> list[str]:
        history.extend(pool.run(appends, ["tasks1"]))
        return [*elements, "last"]

    with pool.ring.client(timeout=timeout, tries=1, merge=union) as kv:
        start = time.monotonic()
        try:
            kv.bucket(appends.bucket).modify(key, append_last, [])
        except dynamo.Overtaken:
            assert conflicts == "newest"  # otherwise it stores a sibling
        else:
            history.append(Call(start, time.monotonic(), scope=Scope.IF_UNCHANGED, stored="last"))
    return history + final_read(pool, database, key, "get_list")


@pytest.mark.parametrize("conflicts", DATABASES)
def test_a_modify_that_keeps_losing_erases_no_append(pool: WorkerPool, conflicts: str) -> None:
    for timeout in (1, 2, 4, 8, 8, 8):  # a call that times out has not reached its last attempt
        with suppress(dynamo.QuorumTimeout, CoordinatorChanged), pool.same_coordinators():
            history = append_against_other_processes(pool, conflicts, timeout)
            check(history, GENERAL_RULES)
            return
    pytest.fail("no call of modify ended in time")
