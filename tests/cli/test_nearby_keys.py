"""Without an access key, commands use the admin key next to the files by which they find a ring."""

from __future__ import annotations

from pathlib import Path

import pytest

from dynamo.cli.common import exits, nearby
from dynamo.embedded.processes import free_ports
from tests.support.rings.processes.operator_ring import OperatorProcessRing, run, succeed

pytestmark = [pytest.mark.net, pytest.mark.thorough]


@pytest.fixture
def ring(tmp_path, monkeypatch):
    """One running node in `ring`, and the files of a stopped ring at its address in `old`."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DYNAMO_CLUSTER_PARTITIONS", "16")
    for name in "DYNAMO_URL", "DYNAMO_KEY":
        monkeypatch.delenv(name, raising=False)
    ring = OperatorProcessRing()
    succeed(*(f"config init {directory} {ring.ports} --secure" for directory in ("old", "ring")))
    for file in [*Path("ring").glob("dynamo.*")]:
        file.rename(file.with_stem("n1"))
    ring.start("n1")
    ring.url = f"dynamo://127.0.0.1:{ring.client_port}"
    try:
        succeed(f"health --wait 60s --url {ring.url}?key=ring/admin.key")
        yield ring
    finally:
        ring.kill("n1")


def test_a_ring_that_is_found_by_its_files_is_used_with_its_admin_key(ring, monkeypatch):
    monkeypatch.setattr(nearby, "PORT", free_ports(1)[0])
    monkeypatch.setattr(nearby, "PROBE_TIMEOUT_S", 2.0)
    key = Path("ring/admin.key").resolve()
    assert f"DYNAMO_URL={ring.url} DYNAMO_KEY={key}\n" in succeed("put greeting hello").err

    monkeypatch.setattr(nearby, "PORT", ring.client_port)
    monkeypatch.setattr("dynamo.client.options.DEFAULT_URL", ring.url)
    assert succeed("get greeting").out == "hello\n"
    assert run(f"status --timeout 300ms --url {ring.url}").code == exits.UNREACHABLE


def test_node_stop_needs_a_key_only_if_the_admin_key_is_elsewhere(ring):
    Path("ring/admin.key").rename("moved.key")
    assert "needs_key" in run("node stop -c ring/n1.toml --json").err
    Path("moved.key").rename("ring/admin.key")
    assert "Warning" not in succeed("node stop -c ring/n1.toml").err
