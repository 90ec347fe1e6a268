"""A put's response has only the payloads that its caller uses."""

import pytest

import dynamo
import dynamo.sim
from dynamo.core.base import messages as m
from dynamo.core.base.large_messages import PREVIEW_BYTES, value_bytes
from dynamo.core.base.omitted_payloads import restore_repeats
from dynamo.core.coordinator.replies import Replies
from tests.support.rings.manual.base import ManualRing

FIRST, SECOND = "a" * 1_000, "b" * 1_000


@pytest.fixture
def ring():
    with dynamo.sim.Ring(nodes=3, partitions=1) as ring:
        yield ring


@pytest.fixture
def received(monkeypatch):
    """The size of the payloads in each response, by type."""
    sizes, reply = {m.Conflict: [], m.PutOk: []}, Replies.reply

    def record(self, client, message, *args):
        sizes.get(type(message), []).append(value_bytes(message))
        reply(self, client, message, *args)

    monkeypatch.setattr(Replies, "reply", record)
    return sizes


def store(ring, *values):
    for value in values:
        ring.client().put("k", value, context=None, w="all")


@pytest.mark.parametrize("values", [[FIRST], [FIRST, SECOND]], ids=["one value", "siblings"])
@pytest.mark.parametrize("call", [("delete", "k"), ("put", "k", "new")], ids=["delete", "put"])
def test_a_write_without_a_read_receives_only_previews(ring, received, values, call):
    kv = ring.client()
    kv.ping()  # so that the values are too new for an overwrite in one round
    store(ring, *values)
    getattr(kv, call[0])(*call[1:])
    assert received[m.Conflict] == [PREVIEW_BYTES * len(values)]


def test_a_conditional_write_that_loses_a_race_receives_only_a_preview(ring, received):
    ring.run(*[lambda kv: kv.add("k", FIRST)] * 20)
    assert set(received[m.Conflict]) == {PREVIEW_BYTES}


def test_a_put_merges_whole_siblings(ring):
    store(ring, FIRST, SECOND)
    ring.client(merge=lambda values: "".join(sorted(values))).put("k", "c")
    assert ring.client()["k"] == FIRST + SECOND + "c"


def test_a_delete_reports_whole_siblings(ring):
    store(ring, FIRST, SECOND)
    with pytest.raises(dynamo.ConflictError) as raised:
        ring.client(merge=dynamo.merge.raise_).delete("k")
    assert sorted(raised.value.siblings) == [FIRST, SECOND]


def test_a_modify_that_loses_a_race_continues_with_the_whole_value(ring, received):
    store(ring, FIRST)
    ring.run(*[lambda kv: kv.modify("k", lambda value: value + "+")] * 4)
    assert received[m.Conflict]
    assert ring.client()["k"] == FIRST + "++++"


@pytest.mark.parametrize(
    ("flags", "siblings", "size"),
    [
        pytest.param(m.DELETE | m.RESERVE, 1, PREVIEW_BYTES, id="delete"),
        pytest.param(m.PLAIN | m.RESERVE, 1, PREVIEW_BYTES, id="put"),
        pytest.param(m.DELETE | m.RESERVE, 2, 1_000, id="delete that may report siblings"),
        pytest.param(m.PLAIN | m.RESERVE, 2, 1_000, id="put that may merge siblings"),
        pytest.param(m.RESERVE, 1, 1_000, id="put that has merged siblings"),
        pytest.param(m.DELETE | m.RESERVE | m.IF_SAME, 1, 1_000, id="pop"),
        pytest.param(m.DELETE, 1, 1_000, id="before 0.5.0"),
    ],
)
def test_a_client_of_an_earlier_release_receives_every_payload_that_it_may_use(
    flags, siblings, size
):
    manual_ring = ManualRing(3)
    for value in [FIRST, SECOND][:siblings]:
        manual_ring.put("n1", value, put_id=value[0], mode=m.BLIND)
    conflict = manual_ring.put("n1", "new", flags=flags, again=False)
    assert [len(value[m.VALUE_PAYLOAD]) for value in conflict.values] == [size] * siblings


def test_equal_siblings_are_sent_once_and_listed_for_each_put(ring, received):
    store(ring, FIRST, SECOND, FIRST, SECOND)
    kv = ring.client()
    assert sorted(kv.put("k", FIRST, context=None).siblings) == [FIRST] * 3 + [SECOND] * 2
    written = kv.put_many({"k": SECOND, "other": SECOND}, context=None).found["k"]
    assert sorted(written.siblings) == [FIRST] * 3 + [SECOND] * 3
    assert max(received[m.PutOk]) == received[m.PutOk][1]


def test_a_client_of_an_earlier_release_receives_equal_siblings_whole():
    manual_ring = ManualRing(3)
    manual_ring.put("n1", FIRST, put_id="first")
    response = manual_ring.put("n1", FIRST, put_id="second", mode=m.BLIND)
    assert (value_bytes(response), response.sources) == (2 * len(FIRST), None)


@pytest.mark.parametrize("values", [[], [[1]], [[1, b""]], [7], [b"value"]], ids=str)
def test_malformed_repeats_do_not_raise_in_the_engine(values):
    restore_repeats(values, [0, 5])
