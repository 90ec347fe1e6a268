"""The checks of client calls, tested with hand-made operations and results."""

from __future__ import annotations

import random
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from dynamo.client.errors import QuorumTimeout
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.params import GetParams, PutParams
from dynamo.core.base import messages as m
from dynamo.core.base.large_messages import LARGE_BYTES
from dynamo.sim.checkers.oracle import OK
from dynamo.sim.clients import actions, scripts
from dynamo.sim.clients.calls import ObservedCall
from dynamo.sim.clients.client_profiles import ClientProfile
from dynamo.sim.clients.workload import KnownState, PutResult, SimClient
from tests.sim.checker_bench import KEY, Asker, Bench

pytestmark = pytest.mark.thorough

PLAIN = m.SLOPPY | m.RESERVE | m.PLAIN


@pytest.fixture
def bench() -> Bench:
    return Bench()


@pytest.fixture
def client(bench: Bench) -> SimClient:
    return SimClient("c1", ClientProfile({"storm": 1}), bench.world, random.Random(1), 0)


def put_op(mode: int, flags: int, context: bytes = b"") -> Op:
    return Op(m.Put, KEY, 1_000, PutParams(flags=flags, payload=b"\0value"), mode, context)


@pytest.mark.parametrize(
    ("pending_bytes_max", "asked_after_ms", "expected"),
    [(1, 890, []), (1, 0, ["I13"]), (1 << 20, 890, ["I13"])],
)
def test_a_call_may_fail_if_rejections_for_overload_can_have_used_up_its_time(
    bench: Bench, pending_bytes_max: int, asked_after_ms: int, expected: list[str]
) -> None:
    asker, world = Asker(bench), bench.world
    world.config = replace(world.config, pending_bytes_max=pending_bytes_max)
    op = Op(m.Get, KEY, world.now_ms + 900, GetParams(flags=m.SLOPPY))
    op.started_ms, op.asked_ms = world.now_ms, world.now_ms + asked_after_ms
    op.error = QuorumTimeout("too few")
    asker.reach.answered(asker.client, op)
    assert bench.numbers() == expected


@pytest.mark.parametrize(("first_mode", "is_plain"), [(m.AUTO, True), (m.CAUSAL, False)])
def test_a_merged_value_counts_as_a_plain_put_if_its_call_began_with_one(
    client: SimClient, first_mode: int, is_plain: bool
) -> None:
    call = ObservedCall.new(client)
    call._begin(put_op(first_mode, PLAIN))
    call._begin(put_op(m.CAUSAL, m.SLOPPY, b"context of the siblings"))
    assert [write.plain for write in call.writes] == [is_plain, is_plain]


@pytest.mark.parametrize(("has_later_round", "expected"), [(True, []), (False, ["I1", "I4"])])
def test_an_overwrite_may_outlive_a_put_that_replaced_its_earlier_round(
    bench: Bench, client: SimClient, has_later_round: bool, expected: list[str]
) -> None:
    world, oracle = bench.world, bench.world.oracle
    call, first_round = ObservedCall.new(client), put_op(m.AUTO, PLAIN)
    call._begin(first_round)
    (overwrite,) = call.writes
    other = oracle.begin_write(KEY, "other", overwrite.bit, world.now_ms + 1)
    oracle.end_write(other, OK, world.now_ms + 2)
    world.run_until(world.now_ms + 3)
    if has_later_round:
        first_round.response = m.Conflict(9, b"context", [[0, b"\0other"]])
        client.note_context(KEY, b"context", other.bit)
        call._next_round(first_round, put_op(m.AUTO, PLAIN, b"context"))
    oracle.at_rest(KEY, {"n1": [overwrite.uid]}, [overwrite.uid])
    assert bench.numbers() == expected


@pytest.mark.parametrize(
    ("size", "listed", "expected"),
    [(LARGE_BYTES + 1, 1, []), (LARGE_BYTES + 1, 2, ["I23"]), (LARGE_BYTES, 1, ["I23"])],
)
def test_only_a_value_that_is_sent_in_chunks_may_be_overtaken_without_faults(
    monkeypatch: pytest.MonkeyPatch,
    bench: Bench,
    client: SimClient,
    size: int,
    listed: int,
    expected: list[str],
) -> None:
    bench.world.faultless = True
    write = bench.world.oracle.writes["a1"]
    write.payload = bytes(size)

    def overwrite(client: SimClient, key: bytes) -> Any:
        yield 0
        return PutResult(write, OK, False, KnownState(b"", 0, [b"\0a2", b"\0b1"][:listed]))

    monkeypatch.setattr(actions, "_overwrite", overwrite)
    list(actions.overwrite_hot_key(client))
    assert bench.numbers() == expected


@pytest.mark.parametrize(
    ("siblings", "shares_a_replica", "expected"),
    [
        ("b1", False, []),
        ("a1", False, ["I35"]),
        ("b1", True, ["I35"]),
        ("a1 a1", False, ["I35"]),
        ("b1 a1", False, []),
        ("b1 a1", True, ["I35"]),
    ],
)
def test_a_script_must_replace_its_previous_put_if_a_replica_of_its_quorum_had_it(
    bench: Bench, client: SimClient, siblings: str, shares_a_replica: bool, expected: list[str]
) -> None:
    """`siblings` has the other value in the acknowledgement of each write of the second call."""
    writes = bench.world.oracle.writes

    def acknowledgement(sibling: str) -> m.PutOk:
        return m.PutOk(
            req=1, context=b"", own=b"", values=[[0, sibling.encode()]], acked=[], stand_ins=[]
        )

    def finished_call(uid: str, replica: str, others: list[str]) -> Any:
        result = PutResult(writes[uid], OK, False, None)
        values = [[x] for x in (uid, *others[-1:])]
        written = SimpleNamespace(siblings=values, acked_by=[replica], stand_ins={})
        ops = [SimpleNamespace(response=acknowledgement(x)) for x in others]
        return SimpleNamespace(returned=written, result_of=lambda key: result, ops=ops)

    writes["a1"].payload = b"a1"
    previous = finished_call("a1", bench.owners[0], [])
    call = finished_call("a2", bench.owners[0 if shares_a_replica else 1], siblings.split())
    assert not scripts._check_replaced(client, KEY, previous, call)
    assert bench.numbers() == expected
