"""A conditional put that a node stores itself, after forwarding it without getting a response."""

import pytest

from dynamo.core.base import messages as m
from tests.support.rings.manual.base import ManualRing

CONDITIONAL = m.SLOPPY | m.IF_SAME


@pytest.mark.parametrize(("flags", "is_stored"), [(m.DELETE, False), (0, True)])
def test_it_is_stored_beside_an_unseen_value_but_not_beside_an_unseen_delete(flags, is_stored):
    ring = ManualRing(5)
    ring.run(200)
    replicas = ring.owners()
    fallback = next(name for name in ring.names if name not in replicas)
    read = ring.put(replicas[0], "session").context
    ring.isolate(*replicas)
    other = ring.put(fallback, "other", mode=m.CAUSAL, context=read, flags=m.SLOPPY | flags, ms=900)
    assert isinstance(other, m.PutOk)

    response = ring.put(fallback, "touch", context=read, flags=CONDITIONAL, attempt=1, ms=900)
    assert isinstance(response, m.PutOk) == is_stored
    assert is_stored or (response.code, response.maybe_applied) == (m.TIMED_OUT, True)
    ring.settle()
    payloads = {value[m.VALUE_PAYLOAD] for value in ring.get(replicas[0]).values}
    assert payloads == ({b"other", b"touch"} if is_stored else set())
