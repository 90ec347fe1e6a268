"""`dynamo.testing`: scriptable fake clients that behave like a ring, and the pytest fixtures.

The parity tests run the same scenarios against a fake, a simulated ring and real processes (marked
`net`). Each scenario must observe the same results on all three.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest

import dynamo
import dynamo.sim
from dynamo.testing import FakeAsyncClient, FakeClient
from tests.testing.user_project import of_a_user

pytestmark = pytest.mark.thorough


# --- Parity -----------------------------------------------------------------------------------


@dataclass
class User:
    name: str
    visits: int = 0


def failure(call: Callable[[], Any]) -> tuple[Any, ...]:
    """Return the fields of a call's error that a caller can act on."""
    try:
        return ("no error", call())
    except dynamo.OperationError as error:
        return (type(error), error.op, error.key, error.maybe_applied, error.retryable)
    except dynamo.DynamoError as error:
        return (type(error), error.args[0], error.maybe_applied)


def values_come_back(kv: dynamo.Client) -> Any:
    values = [
        None, True, 7, 1 << 80, 0.5, "é", b"\0", [1, [2]], (1, 2), {"a": {1, 2}}, Decimal("30.40"),
        datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC), {(1, 2): frozenset((3,))},
    ]  # fmt: skip
    for number, value in enumerate(values):
        kv[f"v{number}"] = value
    observed = [kv[f"v{number}"] for number in range(len(values))]
    assert observed == values
    users = kv.bucket("users", type=User)
    users["ada"] = User("Ada", 3)
    blobs = kv.bucket("blobs", codec="raw")
    blobs["b"] = b"\xff"
    return observed, [type(value) for value in observed], users["ada"], blobs["b"]


def siblings_stay_until_somebody_has_seen_them(kv: dynamo.Client) -> Any:
    kv["cart"] = ["tea"]
    seen = kv.read("cart").context
    first = kv.put("cart", ["tea", "milk"], context=seen)
    second = kv.put("cart", ["tea", "jam"], context=seen)
    entry = kv.read("cart")
    assert first.context is not None
    assert second.context is None
    with pytest.raises(dynamo.ConflictError) as caught:
        kv.get("cart")
    conflict = caught.value
    assert entry.conflict
    with pytest.raises(dynamo.ConflictError):
        _ = entry.value
    resolved = conflict.resolve(["tea", "milk", "jam"])
    return (
        sorted(second.siblings),
        sorted(entry.siblings),
        sorted(conflict.siblings),
        resolved.siblings,
        kv["cart"],
        len(entry.stamps),
    )


def puts_leave_or_merge_what_nobody_has_read(kv: dynamo.Client) -> Any:
    with dynamo.request():
        seen = kv.read("k").context
        kv.put("k", [1], context=seen)
        kv.put("k", [2], context=seen)
    observed: list[Any] = []
    for number in (3, 4):
        with dynamo.request():
            kv.put("k", [number])
        with dynamo.request():
            observed.append(sorted(kv.read("k").siblings))
    strict = kv.bucket("default", merge=dynamo.merge.raise_)
    merging = kv.bucket("default", merge=dynamo.merge.union)
    with dynamo.request():
        observed.append(failure(lambda: strict.put("k", [5])))
        merging.put("k", [5])
    with dynamo.request():
        return observed, sorted(kv.get("k"))


def merges_are_written_back(kv: dynamo.Client) -> Any:
    kv.put("k", [1], context=None)
    kv.put("k", [2], context=None)
    once = kv.get("k", merge=dynamo.merge.longest)
    still = len(kv.read("k").siblings)
    carts = kv.bucket("default", merge=dynamo.merge.union)
    return once, still, sorted(carts.get("k")), len(kv.read("k").siblings)


def modify_reads_merges_applies_and_writes(kv: dynamo.Client) -> Any:
    kv.put("n", 1, context=None)
    kv.put("n", 5, context=None)
    refused = failure(lambda: kv.modify("n", lambda n: n + 1, 0))
    made = kv.modify("n", lambda n: n + 1, 0, merge=max)
    return refused, made, kv["n"], kv.modify("new", lambda n: n + 1, 41)


def deletes_cover_what_was_seen(kv: dynamo.Client) -> Any:
    kv["k"] = 1
    seen = kv.read("k").context
    del kv["k"]
    gone = kv.read("k")
    kv.put("k", 2, context=seen)  # its writer has not seen the delete
    kv.delete("never there")
    return gone.exists, gone.value, kv.read("k").siblings, kv.get("never there", "no")


def many_keys_have_an_outcome_each(kv: dynamo.Client) -> Any:
    never = [
        failure(lambda item=item: kv.put_many({"never": 1, **item}))
        for item in ({"": 2}, {"b": object()})
    ]
    put = kv.put_many({"a": 1, "c": 3})
    got = kv.get_many(["a", "b", "c", "a"])
    with pytest.raises(dynamo.BatchError) as caught:
        kv.put_many({"": 1}, raise_on_error=True)
    return (
        sorted(put.found),
        {key: type(error) for key, error in put.failed.items()},
        got.found,
        got.missing,
        list(caught.value.failed),
        sorted(e.key for e in kv.scan()),
        never,
    )


def it_feels_like_a_dict_as_far_as_that_is_honest(kv: dynamo.Client) -> Any:
    kv["a"] = 1
    with pytest.raises(KeyError):
        kv["b"]
    for refused in (lambda: len(kv), lambda: list(kv), kv.clear):
        with pytest.raises(TypeError, match=r"whole ring|use delete_all"):
            refused()
    return "a" in kv, "b" in kv, bool(kv), failure(lambda: kv["b"]), kv.ping() >= 0


def bad_input_gets_the_same_error(kv: dynamo.Client) -> Any:
    kv["k"] = 1
    stranger = kv.read("other").context
    typed = kv.bucket("default", type=User)
    return [
        failure(call)
        for call in (
            lambda: kv.get("k", r=4),
            lambda: kv.get("k", r=0),
            lambda: kv.put("k", 1, w=4),
            lambda: kv.get("k" * 2000),
            lambda: kv.put("k", b"x" * (5 << 20)),
            lambda: kv.put("k", 1, context=stranger),
            lambda: kv.put("k", 1, context="token"),  # type: ignore[arg-type]
            lambda: kv.get(7),  # type: ignore[call-overload]
            lambda: kv.put("k", 1, timeout=-1),
            lambda: typed.get("k"),
            lambda: kv.with_options(bucket="x"),
        )
    ]


def levels_are_what_was_asked_for(kv: dynamo.Client) -> Any:
    every = kv.put("k", 1, w="all")
    strict = kv.with_options(r="all", sloppy=False, timeout=5)
    entry = strict.read("k")
    return len(every.acked_by), every.stand_ins, len(entry.trace.answered), entry.value


def blind_puts_pile_up_to_a_limit(kv: dynamo.Client) -> Any:
    for number in range(100):
        kv.put("k", number, context=None)
    refused = failure(lambda: kv.put("k", 100, context=None))
    return refused, sorted(kv.read("k").siblings)


def contexts_travel_as_tokens(kv: dynamo.Client) -> Any:
    kv["k"] = 1
    token = kv.read("k").context.to_token()
    kv.put("k", 2, context=dynamo.Context.from_token(token))
    return kv["k"]


SCENARIOS = [
    values_come_back,
    siblings_stay_until_somebody_has_seen_them,
    puts_leave_or_merge_what_nobody_has_read,
    merges_are_written_back,
    modify_reads_merges_applies_and_writes,
    deletes_cover_what_was_seen,
    many_keys_have_an_outcome_each,
    it_feels_like_a_dict_as_far_as_that_is_honest,
    bad_input_gets_the_same_error,
    levels_are_what_was_asked_for,
    blind_puts_pile_up_to_a_limit,
    contexts_travel_as_tokens,
]


def on_a_fake(scenario: Callable[[dynamo.Client], Any]) -> Any:
    with FakeClient() as kv:
        return scenario(kv)


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.__name__)
def test_fake_matches_a_simulated_ring(scenario: Callable[[dynamo.Client], Any]) -> None:
    with dynamo.sim.Ring(seed=1) as ring, ring.client() as kv:
        assert on_a_fake(scenario) == scenario(kv)


@pytest.fixture(scope="module")
def processes() -> Iterator[Any]:
    with dynamo.local(nodes=3, durability="memory") as ring:
        yield ring


@pytest.mark.net
def test_fake_matches_real_nodes(processes: Any) -> None:
    for scenario in SCENARIOS:
        with processes.client(timeout=10) as kv:
            bucket = kv.bucket(scenario.__name__)
            if scenario in (
                puts_leave_or_merge_what_nobody_has_read,
                merges_are_written_back,
                bad_input_gets_the_same_error,
                values_come_back,
            ):
                bucket = kv  # these scenarios choose their own buckets
            for entry in bucket.scan():
                bucket.delete(entry.key, context=entry.context)
            assert scenario(bucket) == on_a_fake(scenario), scenario.__name__


# --- Scripting a fake -------------------------------------------------------------------------


@pytest.fixture
def fake() -> FakeClient:
    return FakeClient()


def test_injected_conflict_is_resolved_by_the_merge_function(fake: FakeClient) -> None:
    carts = fake.bucket("carts", merge=dynamo.merge.union)
    carts["7"] = ["tea"]
    carts.conflict("7", ["tea", "jam"], ["tea", "milk"])
    assert fake.bucket("carts").read("7").siblings == [["tea", "jam"], ["tea", "milk"]]
    assert sorted(carts.get("7") or []) == ["jam", "milk", "tea"]
    assert carts.read("7").conflict
    assert [call.op for call in fake.calls] == ["put", "get", "get", "get"]


@pytest.mark.parametrize("applied", [True, False])
def test_injected_timeout_is_maybe_applied_whether_or_not_it_was(
    fake: FakeClient, applied: bool
) -> None:
    fake["k"] = 1
    fake.time_out("k", applied=applied)
    began = time.monotonic()
    with pytest.raises(dynamo.QuorumTimeout) as caught:
        fake.put("k", 2, timeout=30)
    assert time.monotonic() - began < 5
    error = caught.value
    assert error.maybe_applied
    assert (error.op, error.key, error.required, error.received, error.asked) == (
        "put",
        "k",
        2,
        1,
        3,
    )
    assert error.elapsed == pytest.approx(30, abs=0.01)
    assert "got 1 of 2 responses in 30,0" in str(error)
    assert fake["k"] == (2 if applied else 1)


def test_injected_timeout_is_applied_at_random_by_default() -> None:
    observed = []
    for seed in range(20):
        fake = FakeClient(seed=seed)
        fake.time_out("k", op="put")
        with pytest.raises(dynamo.QuorumTimeout):
            fake.put("k", 1)
        observed.append(fake.get("k"))
    assert observed.count(1) > 3
    assert observed.count(None) > 3


def test_naive_retry_after_a_timeout_counts_twice(fake: FakeClient) -> None:
    def visit(kv: dynamo.Client) -> None:
        try:
            kv.modify("visits", lambda n: n + 1, 0)
        except dynamo.QuorumTimeout:
            kv.modify("visits", lambda n: n + 1, 0)

    fake.time_out("visits", applied=True, op="put")
    visit(fake)
    assert fake["visits"] == 2  # the bug that the fake is meant to expose


@pytest.mark.parametrize(
    ("error", "retryable"),
    [
        (dynamo.QuorumUnavailable, True),
        (dynamo.Overloaded, True),
        (dynamo.DiskFull, True),
        (dynamo.ConnectionFailed, True),
        (dynamo.TooManySiblings, False),
        (dynamo.ValueTooLarge, False),
        (dynamo.KeyTooLong, False),
        (dynamo.BadContext, False),
        (dynamo.ClientClosed, False),
        (dynamo.AccessDenied, False),
        (dynamo.ProtocolError, False),
        (ZeroDivisionError, None),
    ],
)
def test_injected_failure_raises_the_real_class_and_applies_nothing(
    fake: FakeClient, error: type[Exception], retryable: bool | None
) -> None:
    fake.fail("k", error, times=2)
    for _ in range(2):
        with pytest.raises(error) as caught:
            fake.put("k", 1)
        if retryable is not None:
            assert caught.value.retryable is retryable
            assert caught.value.maybe_applied is False
    assert fake.get("k") is None
    assert fake.pending == []


def test_an_exception_object_is_raised_as_it_is(fake: FakeClient) -> None:
    injected = dynamo.Overloaded("come back later", retry_after=3.0)
    fake.fail(None, injected)
    with pytest.raises(dynamo.Overloaded) as caught:
        fake.get("whatever")
    assert caught.value is injected


def test_overtake_injects_a_concurrent_write(fake: FakeClient) -> None:
    fake["stock"] = 5
    fake.overtake("stock", 3)
    assert fake.modify("stock", lambda n: n - 1) == 2
    assert [(c.op, c.value, c.mode) for c in fake.calls] == [
        ("put", 5, "auto"),
        ("get", None, ""),
        ("put", 4, "auto"),
        ("put", 2, "auto"),
    ]


def test_slow_calls_take_virtual_time_and_run_into_their_timeout(fake: FakeClient) -> None:
    fake.slow(0.3, "k")
    fake.put("k", 1)
    assert fake.now == pytest.approx(0.301)
    assert fake.read("k").trace.elapsed == pytest.approx(0.301)
    with pytest.raises(dynamo.QuorumTimeout, match="no response in 200 ms") as caught:
        fake.put("k", 2, timeout=0.2)
    assert caught.value.maybe_applied
    fake.reset()
    assert fake["k"] == 2


def test_deadlines_and_expiry_follow_the_virtual_clock(fake: FakeClient) -> None:
    fake.put("k", 1, ttl=10)
    fake.advance(9)
    with dynamo.deadline(5):
        assert fake["k"] == 1
        fake.advance(6)
        with pytest.raises(dynamo.QuorumTimeout, match="already passed"):
            fake.get("k")
    assert fake.get("k") is None


def test_rules_match_by_key_operation_and_count(fake: FakeClient) -> None:
    fake.fail("k", dynamo.Overloaded, times=2, op="put")
    other = fake.bucket("other")
    other["k"] = 1
    assert fake.get("k") is None
    assert fake.pending == ["fail with Overloaded 'k'"]
    with pytest.raises(dynamo.Overloaded):
        fake["k"] = 1
    fake.reset()
    fake["k"] = 1
    fake.fail(None, dynamo.Overloaded, times=None)
    for _ in range(5):
        with pytest.raises(dynamo.Overloaded):
            other.get("k")


@pytest.mark.parametrize(
    ("inject", "sentence"),
    [
        (lambda fake: fake.conflict("k", 1), "at least two values, not 1"),
        (lambda fake: fake.time_out("k", times=0), "times must be a whole number of at least 1"),
        (lambda fake: fake.time_out("k", op="read"), "op must be 'get', 'put', 'delete'"),
        (lambda fake: fake.time_out("k", applied="yes"), "applied must be True, False or None"),
        (lambda fake: fake.fail("k", "Overloaded"), "error must be an exception or"),
        (lambda fake: fake.fail("k", dynamo.ConflictError), "use conflict"),
        (lambda fake: fake.slow(0), "seconds must be above 0"),
        (lambda fake: FakeClient(tmeout=1), "did you mean 'timeout'"),
    ],
)
def test_invalid_fake_instructions_are_rejected(
    fake: FakeClient, inject: Callable[[FakeClient], Any], sentence: str
) -> None:
    with pytest.raises(dynamo.ConfigurationError) as caught:
        inject(fake)
    assert sentence in str(caught.value)


def test_recorded_calls_hold_decoded_values(fake: FakeClient) -> None:
    users = fake.bucket("users", type=User)
    users["ada"] = User("Ada")
    users.delete("ada")
    with pytest.raises(dynamo.KeyMissing):
        users["ada"]
    assert fake.calls == [
        ("put", "users", "ada", User("Ada"), "auto", None),
        ("delete", "users", "ada", None, "auto", None),
        ("get", "users", "ada", None, "", None),
    ]


def test_closed_fake_raises_client_closed() -> None:
    with FakeClient() as fake:
        fake["k"] = 1
    with pytest.raises(dynamo.ClientClosed):
        fake.get("k")


def test_async_fake_supports_the_same_instructions() -> None:
    async def scenario() -> None:
        async with FakeAsyncClient(merge=dynamo.merge.union) as fake:
            await fake.put("cart", ["tea"])
            fake.conflict("cart", ["jam"], ["milk"])
            assert sorted(await fake.get("cart")) == ["jam", "milk"]
            fake.time_out("cart", applied=False)
            with pytest.raises(dynamo.QuorumTimeout):
                await fake.put("cart", [])

            async def add(item: str) -> Any:
                return await fake.modify("cart", lambda held: [*held, item], [])

            await asyncio.gather(*(add(f"i{number}") for number in range(2)))
            assert len(await fake.get("cart")) == 4
            results = await fake.get_many(["cart", "nothing"])
            assert results.missing == ["nothing"]
            assert {call.op for call in fake.calls} == {"get", "put"}
            assert [entry.key async for entry in fake.scan()] == ["cart"]

    asyncio.run(scenario())


# --- Fixtures ---------------------------------------------------------------------------------


def test_dynamo_fake_fixture(dynamo_fake: FakeClient) -> None:
    dynamo_fake.conflict("k", 1, 2)
    assert dynamo_fake.get("k", merge=max) == 2


@pytest.mark.dynamo_sim(nodes=5, faults="none")
def test_dynamo_sim_fixture(dynamo_sim: dynamo.sim.Ring, dynamo_seed: int) -> None:
    assert dynamo_sim.nodes == ["n1", "n2", "n3", "n4", "n5"]
    assert dynamo_sim.faults == "none"
    assert dynamo_sim.seed == dynamo_seed
    dynamo_sim.client()["k"] = 1


OF_A_USER = """
import sys
import pytest

def test_that_needs_nothing():
    assert "zmq" not in sys.modules
    assert not [name for name in sys.modules if name.startswith(("dynamo.client", "dynamo.sim"))]

def test_that_fails(dynamo_sim):
    kv = dynamo_sim.client()
    kv.put("k", 1, timeout=10)
    assert kv.get("k", timeout=10) == 2

@pytest.mark.parametrize("dynamo_seed", [5, 6])
def test_of_seeds(dynamo_sim, dynamo_seed):
    assert dynamo_sim.seed in (5, 6)

def test_one_seed():
    import dynamo.sim
    assert len(dynamo.sim.seeds(9)) == {count}
"""


OF_A_USER_WITH_NODES = """
import pytest

SEEN = []

@pytest.fixture(scope="module", autouse=True)
def seeded(dynamo_ring):
    with dynamo_ring.client(timeout=10) as kv:
        kv.bucket("prices").put_many({"tea": 1, "jam": 2}).check()

@pytest.mark.parametrize("number", [1, 2])
def test_own_bucket(dynamo_kv, dynamo_ring, number):
    kv = dynamo_kv.with_options(timeout=10)
    stats, prices = kv.bucket("stats"), kv.bucket("prices")
    assert {entry.key: entry.value for entry in prices.scan()} == {"tea": 1, "jam": 2}
    assert (stats.properties().type, list(stats.scan())) == (None, [])
    stats.group("ada")[1] = prices["tea"] = 9
    del prices["jam"]
    stats.set_properties(type="counter")
    stats.counter("visits").increment()
    assert stats.counter("visits").value == 1
    with dynamo_ring.client(timeout=10) as other:
        assert other.add("k", 1)
    assert dynamo_kv.get("k") is None
    dynamo_kv.put("k", number, timeout=5)
    assert dynamo_kv.name not in SEEN
    SEEN.append(dynamo_kv.name)
    dynamo_ring.kill("n2")  # the next test finds the ring whole again
    dynamo_ring.partition({"n1"}, {"n3"})
"""


def test_plugin_imports_lazily_and_reports_the_seed_of_a_failure(tmp_path: Path) -> None:
    pytest_run = of_a_user(tmp_path, OF_A_USER.replace("{count}", "9"))
    assert "1 failed, 4 passed" in pytest_run, pytest_run
    assert "dynamo: dynamo.sim.Ring(nodes=3, seed=" in pytest_run
    assert "faults='mild')   reproduce: pytest --dynamo-seed " in pytest_run
    assert "the history of 'k' in bucket 'default'" in pytest_run


def test_pytest_does_not_compile_the_package_again(tmp_path: Path) -> None:
    text = """
from importlib.machinery import SourceFileLoader

def test_loader(dynamo_fake):
    from dynamo.testing import fake
    assert type(fake.__spec__.loader) is SourceFileLoader
"""
    # An early plugin marks the package for rewriting, as pytest does for an installed one.
    (tmp_path / "early.py").write_text("import pytest; pytest.register_assert_rewrite('dynamo')")
    pytest_run = of_a_user(tmp_path, text, plugins=("-p", "early"))
    assert "1 passed" in pytest_run, pytest_run


def test_dynamo_seed_option_selects_one_seed(tmp_path: Path) -> None:
    pytest_run = of_a_user(tmp_path, OF_A_USER.replace("{count}", "1"), "--dynamo-seed", "77")
    assert "1 failed, 4 passed" in pytest_run, pytest_run
    assert "dynamo: dynamo.sim.Ring(nodes=3, seed=77, faults='mild')" in pytest_run


@pytest.mark.heavy
@pytest.mark.net
def test_each_test_on_real_nodes_gets_its_own_bucket_and_a_healthy_ring(tmp_path: Path) -> None:
    pytest_run = of_a_user(tmp_path, OF_A_USER_WITH_NODES)
    assert "2 passed" in pytest_run, pytest_run


def test_a_simulated_ring_loads_no_checker_of_disks_or_acknowledgements():
    program = (
        "import sys; from dynamo.sim import Ring\n"
        "with Ring() as ring: ring.client()['k'] = 1; ring.wait_converged(); ring.story('k')\n"
        "print(*sys.modules)"
    )
    modules = set(subprocess.check_output([sys.executable, "-c", program], text=True).split())
    assert "dynamo.sim.cluster.world" in modules
    assert not modules & {"dynamo.sim.checkers.disks", "dynamo.sim.checkers.acks"}
