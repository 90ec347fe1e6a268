"""A member that `status` shows as down because its key was revoked is treated as a dead node."""

import json
import re

import pytest

from dynamo import admin
from dynamo.admin.progress import wait_until
from tests.support.operator_ring import remove_from_url, run, succeed
from tests.support.secure_ring import ring as ring

pytestmark = [pytest.mark.net, pytest.mark.heavy, pytest.mark.timeout(300)]


def remove_with_client(name):
    with admin.connect() as client:
        client.remove(name)


@pytest.mark.parametrize(
    ("stolen", "stage"),
    [
        ("n1", lambda name: succeed(f"cluster remove {name} --yes")),
        ("n2", lambda name: succeed(f"cluster replace {name} n4")),
        ("n3", remove_with_client),
    ],
    ids=["remove", "replace", "admin client"],
)
def test_it_can_be_removed_before_the_probes_of_it_fail(ring, monkeypatch, stolen, stage):
    monkeypatch.setenv("DYNAMO_TUNING_PROBE_TIMEOUT_MS", "4000")
    ring.start("n1", "n2", "n3")
    ring.await_health()
    succeed("config init --join ring/n1.toml", "keys admit ring/n4.key")
    ring.start("n4")
    assert wait_until(lambda: run("cluster join n4 --dry-run").code == 0, 20, 0.2)

    remove_from_url(stolen)
    succeed(f"keys revoke {stolen}")
    assert wait_until(lambda: re.search(f"{stolen} .*DOWN", run("status").out), 60, 0.05)
    stage(stolen)
    succeed("cluster commit --yes --wait --timeout 60s")
    nodes = json.loads(succeed("status --json").out)["nodes"]
    assert stolen not in [node["name"] for node in nodes]
