"""Which requests of a frame a node serves, and how old it takes them to be."""

import pytest

from dynamo.core.base import messages as m
from dynamo.core.base.stamps import AHEAD_MS_MAX, StampCheck, stamped_boot

BOOT, NOW_MS = 77, 100_000
PUT = m.Put(1, 1_000, b"k", 0, 0, m.AUTO, b"", bytes(16), 0, 0, 0, 0, 0, b"v")
REQUESTS = [PUT, m.Get(2, 3_000, b"k", 0, 0, 0, 0, 0), m.Change(3, 60_000, "bucket", b"")]


@pytest.mark.parametrize(
    ("boot", "age_ms", "rejected", "counted_ms"),
    [
        (BOOT, 0, [], 0),
        (BOOT, 999, [], 999),
        (BOOT, 1_000, [1], 1_000),
        (BOOT, 3_000, [1, 2], 3_000),
        (BOOT, 10_000, [1, 2, 3], 10_000),
        (BOOT, -AHEAD_MS_MAX, [], 0),
        (BOOT, -AHEAD_MS_MAX - 1, [1, 3], 0),
        (BOOT - 1, 5, [1, 3], 0),
        (0, 5, [1, 3], 0),
    ],
)
def test_a_stamp_decides_which_requests_are_served(boot, age_ms, rejected, counted_ms):
    frame = "client", stamped_boot(boot), NOW_MS - age_ms, REQUESTS
    admitted = StampCheck(10_000).admit(frame, BOOT, NOW_MS)
    assert [(x.req, x.code, x.maybe_applied) for x in admitted.rejections] == [
        (req, m.BAD_STAMP, 0) for req in rejected
    ]
    assert admitted.requests == [x for x in REQUESTS if x.req not in rejected]
    assert admitted.sent_at_ms == NOW_MS - counted_ms


def test_a_client_without_stamps_is_never_rejected_and_has_its_age_estimated():
    check = StampCheck(10_000)
    assert check.admit(("client", 0, 5, [PUT]), BOOT, NOW_MS) == (NOW_MS, [PUT], [])
    assert check.admit(("client", 0, 6, [PUT]), BOOT, NOW_MS + 5_000) == (NOW_MS + 1, [PUT], [])
