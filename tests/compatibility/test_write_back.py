"""A merged value replaces its siblings on the nodes of every earlier release."""

import pytest

import dynamo
from dynamo.embedded import processes
from tests.support.builds.releases import RELEASES, code_of, environment

pytestmark = [pytest.mark.net, pytest.mark.heavy]


@pytest.mark.parametrize("release", RELEASES)
def test_a_merged_value_is_written_back_to_an_old_node(release, monkeypatch):
    code = code_of(RELEASES[release])
    monkeypatch.setattr(processes, "_environment", lambda: environment(code))
    with dynamo.local(nodes=1) as ring, ring.client(timeout=20, merge=sum) as kv:
        for value in (1, 2):
            kv.put("k", value, context=None)
        assert kv["k"] == 3
        assert kv.read("k").siblings == [3]
