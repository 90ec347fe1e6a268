"""Which contexts of overlapping puts the read model lets a put join, and which it must (I35)."""

from __future__ import annotations

import pytest

from dynamo.client.protocol.op import Op
from dynamo.client.protocol.params import GetParams, PutParams
from dynamo.core.base import messages as m
from dynamo.core.values.context import join, seal
from dynamo.sim.checkers.read_model import THREADS, Identity, ReadModel

KEY = b"\x03simk"
READ, FIRST, SECOND, FOREIGN = (
    seal(b"secret", KEY, [(bytes([actor]) * 12, 1, [])]) for actor in range(4)
)
READER, ONE, OTHER, NEW = (Identity(number, THREADS) for number in range(4))
REQUEST = Identity(9, 9)


def put_op(*contexts: bytes) -> Op:
    return Op(m.Put, KEY, 1_000, PutParams(), m.CAUSAL, join(list(contexts)))


def after_overlapping_puts(
    reader: Identity, writers: tuple[Identity, Identity], has_small_caches: bool = False
) -> ReadModel:
    model = ReadModel(has_small_caches)
    model.read(reader, Op(m.Get, KEY, 1_000, GetParams()), model.now(), READ, False)
    for writer, context in zip(writers, (FIRST, SECOND), strict=True):
        put = put_op(READ)
        put.response = m.PutOk(1, context, [], [], [])
        model.written(writer, put, True, put)
    return model


@pytest.mark.parametrize(
    ("contexts", "is_valid"),
    [((SECOND, FIRST), True), ((SECOND,), False), ((SECOND, FIRST, FOREIGN), False)],
)
@pytest.mark.parametrize(
    ("reader", "writers", "caller"),
    [(READER, (ONE, OTHER), NEW), (REQUEST, (REQUEST, REQUEST), REQUEST)],
    ids=["threads", "request"],
)
def test_put_joins_exactly_the_overlapping_puts(reader, writers, caller, contexts, is_valid):
    model = after_overlapping_puts(reader, writers)
    assert (model.fault(caller, put_op(*contexts)) == "") == is_valid


def test_thread_that_has_read_the_key_joins_nothing():
    model = after_overlapping_puts(READER, (ONE, OTHER))
    assert not model.fault(READER, put_op(READ))
    assert model.fault(READER, put_op(READ, FIRST))


def test_put_of_a_thread_that_has_read_the_key_is_not_joined():
    model = after_overlapping_puts(READER, (READER, OTHER))
    assert not model.fault(NEW, put_op(SECOND))
    assert model.fault(NEW, put_op(SECOND, FIRST))


def test_small_caches_may_forget_overlapping_puts_but_join_no_others():
    model = after_overlapping_puts(READER, (ONE, OTHER), has_small_caches=True)
    assert not model.fault(NEW, put_op(SECOND))
    assert model.fault(NEW, put_op(SECOND, FOREIGN))


def test_put_with_plain_writes_must_ignore_the_read():
    model = after_overlapping_puts(READER, (ONE, OTHER))
    plain = Op(m.Put, KEY, 1_000, PutParams(flags=m.RESERVE | m.PLAIN), m.AUTO)
    assert model.fault(READER, plain)
    assert not model.fault(READER, plain, ignores_reads=True)
    assert model.fault(READER, put_op(READ), ignores_reads=True)
