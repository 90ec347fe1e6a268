"""The rules with which conflicts.md lets a reader predict what a put replaces."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from typing import Any

import pytest

import dynamo
import dynamo.sim
from dynamo.testing import FakeClient
from tests.support.docs.pages import DOCS

pytestmark = pytest.mark.thorough

OVERWRITTEN, BOTH_KEPT = ["mine"], ["mine", "theirs"]


@pytest.fixture
def ring() -> Iterator[dynamo.sim.Ring]:
    with dynamo.sim.Ring(nodes=3) as ring:
        ring.client().group("g")["k"] = "first"
        yield ring


@pytest.fixture
def kv(ring: dynamo.sim.Ring) -> dynamo.Bucket[Any]:
    """Return a group, so that ranges work too, of a client that has not used the key."""
    return ring.client().group("g")


def stored(ring: dynamo.sim.Ring) -> list[str]:
    return sorted(ring.client().group("g").read("k").siblings)


def write_elsewhere(ring: dynamo.sim.Ring, **options: Any) -> None:
    ring.client().group("g").put("k", "theirs", **options)


def in_thread(call: Callable[..., Any], *arguments: Any) -> None:
    with ThreadPoolExecutor(1) as pool:
        pool.submit(call, *arguments).result()


def in_task(call: Callable[..., Any], *arguments: Any) -> None:
    async def main() -> None:
        call(*arguments)

    asyncio.run(main())


Situation = Callable[[dynamo.sim.Ring, dynamo.Bucket[Any]], None]
SITUATIONS: dict[str, Situation] = {}
PAGE = (DOCS / "developing/conflicts.md").read_text("utf-8")
ROWS = dict(re.findall(r"^\| (.*) \| \**(kept|replaced)\b.* \|$", PAGE, re.MULTILINE))


def situation(row: str) -> Callable[[Situation], Situation]:
    """Register a function that acts out this row of the page's tables."""

    def register(function: Situation) -> Situation:
        SITUATIONS[row] = function
        return function

    return register


@situation("Nobody has read the key. This is a *plain put*")
def no_read(ring: Any, kv: Any) -> None:
    write_elsewhere(ring)
    kv["k"] = "mine"


@situation("You read the key after their write")
def later_read(ring: Any, kv: Any) -> None:
    write_elsewhere(ring)
    kv.get("k")
    kv["k"] = "mine"


@situation("The same caller read it before their write")
def earlier_read(ring: Any, kv: Any) -> None:
    kv.get("k")
    write_elsewhere(ring)
    kv["k"] = "mine"


@situation("Another thread or task read it before, and you have no read, outside requests")
def another_thread_puts(ring: Any, kv: Any) -> None:
    kv.get("k")
    write_elsewhere(ring)
    in_thread(kv.put, "k", "mine")


@situation("You read it before, and again after, but use the first result")
def two_reads(ring: Any, kv: Any) -> None:
    kv.get("k")
    later_read(ring, kv)


@situation("You read it before, in another request or outside your request")
def another_request(ring: Any, kv: Any) -> None:
    kv.get("k")
    with dynamo.request():
        kv.get("k")
    write_elsewhere(ring)
    with dynamo.request():
        kv["k"] = "mine"


@situation("You read it before, through a different client object")
def another_client(ring: Any, kv: Any) -> None:
    ring.client().group("g").get("k")
    no_read(ring, kv)


@situation("You pass `context=entry.context` from a read before their write")
def explicit_context(ring: Any, kv: Any) -> None:
    with dynamo.request():
        entry = ring.client().group("g").read("k")
    write_elsewhere(ring)
    kv.put("k", "mine", context=entry.context)


@situation("You pass `context=None`, which replaces nothing")
def no_context(ring: Any, kv: Any) -> None:
    write_elsewhere(ring)
    kv.put("k", "mine", context=None)


@pytest.mark.parametrize("row", SITUATIONS, ids=lambda row: SITUATIONS[row].__name__)
def test_a_situation_has_the_outcome_in_the_table(ring: Any, kv: Any, row: str) -> None:
    SITUATIONS[row](ring, kv)
    assert stored(ring) == {"kept": BOTH_KEPT, "replaced": OVERWRITTEN}[ROWS[row]]


def test_every_situation_in_the_tables_is_tested() -> None:
    assert [*ROWS] == [*SITUATIONS]


EARLIER_CALLS = {
    "nothing": (lambda kv: None, OVERWRITTEN),
    "put": (lambda kv: kv.put("k", "earlier"), OVERWRITTEN),
    "in": (lambda kv: "k" in kv, OVERWRITTEN),
    "add": (lambda kv: kv.add("k", "earlier"), OVERWRITTEN),
    "touch": (lambda kv: kv.touch("k", 60), OVERWRITTEN),
    "ttl": (lambda kv: kv.ttl("k"), OVERWRITTEN),
    "get": (lambda kv: kv.get("k"), BOTH_KEPT),
    "get of a missing key": (lambda kv: (kv.delete("k"), kv.get("k")), BOTH_KEPT),
    "get and put": (lambda kv: (kv.get("k"), kv.put("k", "earlier")), BOTH_KEPT),
    "get_many": (lambda kv: kv.get_many(["k"]), BOTH_KEPT),
    "read": (lambda kv: kv.read("k"), BOTH_KEPT),
    "modify": (lambda kv: kv.modify("k", str.upper), BOTH_KEPT),
    "pop": (lambda kv: kv.pop("k"), BOTH_KEPT),
    "setdefault": (lambda kv: kv.setdefault("k", "earlier"), BOTH_KEPT),
    "put with a context": (
        lambda kv: kv.put("k", "earlier", context=kv.put("k", "earliest").context),
        BOTH_KEPT,
    ),
    "scan": (lambda kv: list(kv.scan()), BOTH_KEPT),
    "range": (lambda kv: list(kv.range()), BOTH_KEPT),
    "watch": (lambda kv: next(kv.watch("k")), BOTH_KEPT),
}


@pytest.mark.parametrize("name", EARLIER_CALLS)
def test_only_a_read_keeps_another_clients_write(ring: Any, kv: Any, name: str) -> None:
    call, expected = EARLIER_CALLS[name]
    call(kv)
    write_elsewhere(ring)
    kv["k"] = "mine"
    assert stored(ring) == expected


@pytest.mark.parametrize("scope", [nullcontext, dynamo.request])
def test_a_read_counts_however_long_ago_it_was(scope: Any) -> None:
    kv = FakeClient()
    with scope():
        kv.get("k")
        with dynamo.request():
            kv["k"] = "theirs"
        kv.advance(365 * 86_400)
        kv["k"] = "mine"
        assert sorted(kv.read("k").siblings) == BOTH_KEPT


def test_an_explicit_context_ignores_later_reads(ring: Any, kv: Any) -> None:
    entry = kv.read("k")
    write_elsewhere(ring)
    assert kv["k"] == "theirs"
    kv.put("k", "mine", context=entry.context)
    assert stored(ring) == BOTH_KEPT


def test_a_put_without_a_context_replaces_nothing(ring: Any, kv: Any) -> None:
    assert kv["k"] == "first"
    kv.put("k", "mine", context=None)
    assert stored(ring) == ["first", "mine"]


def test_reusing_a_context_adds_siblings_beyond_the_limit(ring: Any, kv: Any) -> None:
    context = kv.read("k").context
    for number in range(110):
        kv.put("k", str(number), context=context)
    assert len(stored(ring)) == 110


@pytest.mark.parametrize("elsewhere", [in_thread, in_task])
@pytest.mark.parametrize(
    ("scope", "expected"), [(nullcontext, BOTH_KEPT), (dynamo.request, OVERWRITTEN)]
)
def test_a_read_by_another_thread_or_task_counts_only_outside_a_request(
    ring: Any, kv: Any, elsewhere: Any, scope: Any, expected: list[str]
) -> None:
    elsewhere(kv.get, "k")
    write_elsewhere(ring)
    with scope():
        kv["k"] = "mine"
    assert stored(ring) == expected


@pytest.mark.parametrize("elsewhere", [in_thread, in_task])
def test_an_idle_thread_keeps_its_own_read(elsewhere: Any) -> None:
    kv = FakeClient()
    kv.get("k")
    with dynamo.request():
        kv["k"] = "theirs"
    elsewhere(kv.get, "k")
    kv.advance(3_600)
    kv["k"] = "mine"
    assert sorted(kv.read("k").siblings) == BOTH_KEPT


def test_a_session_keeps_its_read_across_requests(ring: Any, kv: Any) -> None:
    another_request(ring, kv.with_session(dynamo.Session()))
    assert stored(ring) == BOTH_KEPT


def test_a_put_replaces_siblings_only_after_reading_them(ring: Any, kv: Any) -> None:
    write_elsewhere(ring, context=None)
    kv["k"] = "earlier"
    kv["k"] = "mine"
    assert stored(ring) == ["first", "mine", "theirs"]
    with suppress(dynamo.ConflictError):
        kv.get("k")
    kv["k"] = "mine"
    assert stored(ring) == OVERWRITTEN


def test_a_plain_put_keeps_a_value_on_the_other_side_of_a_network_partition(ring: Any) -> None:
    ring.partition({"n1"}, {"n2", "n3"})
    ring.client(via="n1", always_available=True).group("g")["k"] = "theirs"
    ring.client(via="n2").group("g")["k"] = "mine"
    ring.heal()
    ring.wait_converged()
    assert stored(ring) == BOTH_KEPT


@pytest.mark.parametrize(("reads", "expected"), [(True, ["theirs"]), (False, [])])
def test_a_delete_keeps_unread_siblings_only_after_a_read(
    ring: Any, kv: Any, reads: bool, expected: list[str]
) -> None:
    if reads:
        kv.get("k")
    write_elsewhere(ring, context=None)
    with pytest.raises(dynamo.ConflictError) if reads else nullcontext():
        del kv["k"]
    assert stored(ring) == expected
