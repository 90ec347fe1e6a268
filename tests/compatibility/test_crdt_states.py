"""Earlier releases can read, merge and update CRDT states that have gaps and tags."""

import subprocess
import sys

import pytest

from dynamo.core.values import causal_context as cc
from dynamo.core.values import crdt
from tests.support.builds.releases import RELEASES, code_of, environment

pytestmark = pytest.mark.heavy

A, B = b"a" * 12, b"b" * 12
# Merges the given states, adds an element as another actor, and prints the result.
OLD_NODE = """
import sys
from dynamo.core.values import crdt, packed
for payload in sys.argv[1:]:
    crdt.validate(bytes.fromhex(payload))
state = packed.merge(packed.decode(bytes.fromhex(payload)) for payload in sys.argv[1:])
print(packed.encode(packed.apply(state, [[[], crdt.ADD, b"old"]], b"c" * 12, 1, 1, {})).hex())
"""


@pytest.mark.parametrize("release", ["0.6.0", "0.7.0"])
def test_an_earlier_release_keeps_the_contents_and_the_tags(release):
    tag = (1 << cc.TAG_BITS) - 1
    entries = frozenset({(cc.SINCE, 1_700_000_000_000, 0), (cc.RESENT, 1_700_000_000_000, tag)})
    empty = crdt.CrdtState(crdt.SET, removed=entries)
    states = [
        crdt.apply(empty, [[[], crdt.ADD, b"after a gap"]], A, 5, 1, {}),
        crdt.apply(empty, [[[], crdt.ADD, b"resent"]], B, 1, 1, {}, tag),
    ]
    command = [sys.executable, "-c", OLD_NODE, *(crdt.encode(state).hex() for state in states)]
    printed = subprocess.check_output(
        command, env=environment(code_of(RELEASES[release])), text=True
    )
    result = crdt.decode(bytes.fromhex(printed))
    assert crdt.value(result, bytes) == {b"after a gap", b"resent", b"old"}
    assert result.removed == entries
