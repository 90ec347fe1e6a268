"""A node applies every field of a put or get, even on a hot key or as a forwarding node.

These tests visit all fields, so a new option fails them until it is handled or declared irrelevant.
"""

import pytest
from msgspec.structs import replace

from dynamo.core.base import messages as m
from dynamo.core.base.frames import unpack
from dynamo.core.coordinator.forwarding import FORWARDED
from dynamo.core.coordinator.put_options import NOT_COMPARED, is_satisfied_by
from tests.support.message_fields import changed, names_of
from tests.support.rings.manual.base import ManualRing, value_id

HEADER = {"req": 1, "timeout_ms": 1000, "key": b"\x07defaultk", "ver": 1, "phase": 0}
GET = m.Get(**HEADER, r=0, pr=0, flags=m.SLOPPY)
PUT = m.Put(
    **HEADER,
    mode=m.AUTO,
    context=b"",
    put_id=value_id("v"),
    attempt=0,
    w=0,
    pw=0,
    flags=m.SLOPPY | m.PLAIN | m.RESERVE,
    ttl_ms=0,
    value=b"v",
)
# A replica serves a direct read with any value of these. The client routes by the flags.
SERVED_BY_DIRECT_READS = {*HEADER, "r", "flags"}


@pytest.mark.parametrize("name", dict.fromkeys([*names_of(m.Put), *NOT_COMPARED]))
def test_each_field_of_a_put_is_compared_on_hot_keys_or_declared_irrelevant(name):
    is_overwritten = is_satisfied_by(changed(PUT, name), PUT)
    assert is_overwritten == (name in NOT_COMPARED)


@pytest.mark.parametrize("name", [x for x in names_of(m.Get) if x not in SERVED_BY_DIRECT_READS])
def test_a_replica_does_not_serve_a_direct_read_with_an_option(name):
    manual_ring = ManualRing(3)
    serving = manual_ring.nodes[manual_ring.owners()[0]].components.serving
    get = replace(GET, key=manual_ring.full(), flags=m.SLOPPY | m.DIRECT)
    assert serving.direct_read(get) is not None
    assert serving.direct_read(changed(get, name)) is None


@pytest.mark.parametrize("sent", [PUT, GET], ids=["put", "get"])
def test_a_forwarded_request_keeps_its_options(sent):
    manual_ring = ManualRing(4)
    (outsider,) = set(manual_ring.nodes) - set(manual_ring.owners())
    sent = replace(sent, key=manual_ring.full(), sites=1)  # the ring has only one site
    for name in set(names_of(type(sent))) - {*HEADER, "context", "put_id", "flags", "sites"}:
        sent = changed(sent, name)
    manual_ring.hold = lambda src, dst, message: isinstance(message, m.Forward)
    manual_ring.flying.append(("client", outsider, sent))
    manual_ring.run(2)
    ((_, _, forward),) = manual_ring.held
    assert replace(unpack(forward.request, FORWARDED), timeout_ms=sent.timeout_ms) == sent
