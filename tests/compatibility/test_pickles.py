"""Objects that the previous release pickled, as for a task queue, load and work in this one."""

import pickle
import subprocess
import sys

import pytest

import dynamo
from tests.support.builds.releases import RELEASES, code_of, environment

pytestmark = [pytest.mark.net, pytest.mark.heavy]

DUMP = """
import dynamo, pickle, sys
with dynamo.connect(sys.argv[1], timeout=30) as kv:
    session = dynamo.Session()
    written = kv.with_session(session).put("k", 1)
    objects = kv, kv.counter("c"), kv.read("k"), written, session, kv.get_many(["k", "absent"])
    sys.stdout.buffer.write(pickle.dumps(objects))
"""


def test_clients_handles_and_results_pickled_by_the_previous_release_are_usable():
    old = environment(code_of(RELEASES["0.10.0"]))
    with dynamo.local(nodes=1) as ring:
        dumped = subprocess.check_output([sys.executable, "-c", DUMP, ring.url], env=old)
        kv, counter, entry, written, session, results = pickle.loads(dumped)
        with kv:
            counter.increment(2)
            assert (kv["c"], kv.with_session(session)["k"], entry.value) == (2, 1, 1)
            assert (written.acked_by, results.found) == (["n1"], {"k": 1})
            assert kv.read("k").context == entry.context
