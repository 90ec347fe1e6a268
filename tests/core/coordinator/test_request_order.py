"""A step handles its gets before its puts, but keeps the order of the requests for each key."""

import random

from dynamo.core.base import messages as m
from dynamo.core.coordinator.request_order import gets_before_puts
from tests.support.rings.manual.paired import PairedManualRing, one_partition


def new_get(manual_ring: PairedManualRing, key: bytes) -> m.Get:
    req, flags = manual_ring.new_put(key).req, m.SLOPPY | m.DIRECT
    return m.Get(req, 1_000, key=key, ver=1, phase=0, r=0, pr=0, flags=flags)


def test_gets_do_not_end_a_batch_of_puts():
    manual_ring = one_partition()
    keys, requests = manual_ring.keys_of("n1", 16), []
    for written, read in zip(keys[:8], keys[8:], strict=True):
        requests += manual_ring.new_put(written), new_get(manual_ring, read)
    manual_ring.sent.clear()
    assert [type(x) for x in manual_ring.send("n1", requests)] == [m.PutOk, m.GetOk] * 8
    assert [len(x.rows) for _, _, x in manual_ring.sent if type(x) is m.ReplicateBatch] == [8, 8]


def test_puts_with_other_options_do_not_end_a_batch():
    manual_ring = one_partition()
    read, *keys = manual_ring.keys_of("n1", 9)
    puts = [manual_ring.new_put(key, mode=(m.AUTO, m.BLIND)[at % 2]) for at, key in enumerate(keys)]
    manual_ring.sent.clear()
    manual_ring.send("n1", [new_get(manual_ring, read), *puts])
    assert [len(x.rows) for _, _, x in manual_ring.sent if type(x) is m.ReplicateBatch] == [4] * 4


def test_a_get_sees_exactly_the_puts_that_were_sent_before_it():
    manual_ring = one_partition()
    (key,) = manual_ring.keys_of("n1", 1)
    first, second = (manual_ring.new_put(key, mode=m.BLIND) for _ in range(2))
    requests = [
        new_get(manual_ring, key),
        first,
        new_get(manual_ring, key),
        second,
        new_get(manual_ring, key),
    ]
    assert [len(x.values) for x in manual_ring.send("n1", requests)[::2]] == [0, 1, 2]


def test_no_request_passes_another_for_its_key_or_any_other_message():
    manual_ring, rng = one_partition(), random.Random(1)
    keys = manual_ring.keys_of("n1", 6)

    def any_message(number: int):
        key, client = rng.choice(keys), rng.choice((b"first", b"second"))
        wait = m.Wait(number, 1_000, key=key, watcher=0, epoch=0, position=0, hold_ms=0)
        messages = [
            manual_ring.new_put(key),
            new_get(manual_ring, key),
            wait,
            m.BatchOk(reqs=[number]),
        ]
        (message,) = rng.choices(messages, (10, 10, 1, 1))
        return "n2" if type(message) is m.BatchOk else client, message, number

    inbox = [any_message(number) for number in range(300)]
    ordered = gets_before_puts(inbox)
    assert ordered != inbox == sorted(ordered, key=lambda incoming: incoming[2])
    for at, (_, message, number) in enumerate(ordered):
        passed = [other for _, other, arrived in ordered[at:] if arrived < number]
        assert all({type(message), type(other)} <= {m.Get, m.Put} for other in passed)
        assert all(other.key != message.key for other in passed)
