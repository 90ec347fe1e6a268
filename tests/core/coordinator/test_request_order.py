"""A step handles its gets before its puts, but keeps the order of the requests for each key."""

import random

from dynamo.core.base import messages as m
from dynamo.core.coordinator.request_order import gets_before_puts
from tests.support.rings.manual.paired import PairedManualRing, one_partition


def new_get(hand: PairedManualRing, key: bytes) -> m.Get:
    req, flags = hand.new_put(key).req, m.SLOPPY | m.DIRECT
    return m.Get(req, 1_000, key=key, ver=1, phase=0, r=0, pr=0, flags=flags)


def test_gets_do_not_end_a_batch_of_puts():
    hand = one_partition()
    keys, requests = hand.keys_of("n1", 16), []
    for written, read in zip(keys[:8], keys[8:], strict=True):
        requests += hand.new_put(written), new_get(hand, read)
    hand.sent.clear()
    assert [type(x) for x in hand.send("n1", requests)] == [m.PutOk, m.GetOk] * 8
    assert [len(x.rows) for _, _, x in hand.sent if type(x) is m.ReplicateBatch] == [8, 8]


def test_puts_with_other_options_do_not_end_a_batch():
    hand = one_partition()
    read, *keys = hand.keys_of("n1", 9)
    puts = [hand.new_put(key, mode=(m.AUTO, m.BLIND)[at % 2]) for at, key in enumerate(keys)]
    hand.sent.clear()
    hand.send("n1", [new_get(hand, read), *puts])
    assert [len(x.rows) for _, _, x in hand.sent if type(x) is m.ReplicateBatch] == [4] * 4


def test_a_get_sees_exactly_the_puts_that_were_sent_before_it():
    hand = one_partition()
    (key,) = hand.keys_of("n1", 1)
    first, second = (hand.new_put(key, mode=m.BLIND) for _ in range(2))
    requests = [new_get(hand, key), first, new_get(hand, key), second, new_get(hand, key)]
    assert [len(x.values) for x in hand.send("n1", requests)[::2]] == [0, 1, 2]


def test_no_request_passes_another_for_its_key_or_any_other_message():
    hand, rng = one_partition(), random.Random(1)
    keys = hand.keys_of("n1", 6)

    def any_message(number: int):
        key, client = rng.choice(keys), rng.choice((b"first", b"second"))
        wait = m.Wait(number, 1_000, key=key, watcher=0, epoch=0, position=0, hold_ms=0)
        messages = [hand.new_put(key), new_get(hand, key), wait, m.BatchOk(reqs=[number])]
        (message,) = rng.choices(messages, (10, 10, 1, 1))
        return "n2" if type(message) is m.BatchOk else client, message, number

    inbox = [any_message(number) for number in range(300)]
    ordered = gets_before_puts(inbox)
    assert ordered != inbox == sorted(ordered, key=lambda incoming: incoming[2])
    for at, (_, message, number) in enumerate(ordered):
        passed = [other for _, other, arrived in ordered[at:] if arrived < number]
        assert all({type(message), type(other)} <= {m.Get, m.Put} for other in passed)
        assert all(other.key != message.key for other in passed)
