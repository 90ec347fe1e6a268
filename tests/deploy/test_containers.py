"""The container manifests' commands and environments, run in network namespaces."""

from __future__ import annotations

import json
import shutil
import sys
from pathlib import Path

import pytest

from tests.deploy.pod_load import (
    EXTRA,
    FOUNDERS,
    await_writes,
    create_ring,
    passes,
    scale,
    start_load,
    verify_load,
)
from tests.support.docs.pages import DOCS
from tests.support.docs.procedures import steps
from tests.support.hosts.pods import (
    Pods,
    compose,
    health_check,
    running,
    statefulset,
)

pytestmark = [pytest.mark.net, pytest.mark.timeout(900), pytest.mark.heavy]


def recover(pods: Pods) -> None:
    pods.wait(lambda: pods.healthy() == pods.addresses)
    await_writes(pods)


@pytest.mark.parametrize(
    ("count", "partitions"), [(1, 16), pytest.param(len(FOUNDERS), 1024, marks=pytest.mark.slow)]
)
def test_the_statefulset_survives_rescheduling_and_scaling(
    tmp_path: Path, count: int, partitions: int
) -> None:
    manifest = statefulset()
    manifest.environment["DYNAMO_CLUSTER_PARTITIONS"] = str(partitions)
    with running(tmp_path, manifest) as pods:
        pods.start("dynamo-2", "dynamo-0")
        pods.wait(lambda: passes(pods, "dynamo-0", "livenessProbe"))
        assert "dynamo-1" in pods.dynamo("node bootstrap --timeout 3s", code=7, pod="dynamo-0")
        assert not passes(pods, "dynamo-0", "readinessProbe")
        assert "is waiting for" in pods.dynamo("status --timeout 10s", code=3)
        pods.start("dynamo-1")
        create_ring(pods)
        assert pods.healthy() == pods.addresses
        pods.wait(lambda: passes(pods, "dynamo-0", "readinessProbe"))
        nodes = json.loads(pods.dynamo("status --json --timeout 10s"))["nodes"]
        assert {node["door"] for node in nodes} == {"keys"}
        start_load(pods)

        for pod in FOUNDERS[:count]:
            pods.stop(pod)
            assert "draining before shutdown" in pods.log(pod)
            pods.start(pod)
            recover(pods)
            pods.stop(pod, crash=True)
            shutil.rmtree(pods.data(pod))
            pods.start(pod)
            recover(pods)

        # All addresses change, and two nodes get the previous address of another.
        addresses = [pods.addresses["dynamo-1"], pods.addresses["dynamo-2"], ""]
        pods.stop(*FOUNDERS, crash=True)
        for pod, address in zip(FOUNDERS, addresses, strict=True):
            pods.renumber(pod, address)
            pods.spawn(pod)
        pods.publish()
        recover(pods)

        pods.start(*EXTRA)
        scale(pods, "join")
        recover(pods)
        scale(pods, "leave")
        pods.stop(*EXTRA)
        recover(pods)
        old_disk = pods.data("dynamo-3").rename(tmp_path / "old disk")
        shutil.rmtree(pods.data("dynamo-4"))
        pods.start(*EXTRA)
        scale(pods, "join")
        recover(pods)
        verify_load(pods)

        pods.stop("dynamo-3", crash=True)
        shutil.rmtree(pods.data("dynamo-3"))
        old_disk.rename(pods.data("dynamo-3"))
        pods.start("dynamo-3")
        pods.wait(lambda: "data directory of a former member" in pods.log("dynamo-3"))


def test_founders_with_empty_volumes_serve_nothing_until_the_volumes_return(tmp_path: Path) -> None:
    manifest = compose()
    manifest.environment["DYNAMO_CLUSTER_PARTITIONS"] = "16"
    with running(tmp_path, manifest) as pods:
        pods.start(*FOUNDERS)
        create_ring(pods)
        pods.healthy()
        pods.dynamo("put tea green --timeout 10s")
        assert "already_exists" in pods.dynamo("node bootstrap --json", code=8, pod="dynamo-1")

        pods.stop(*FOUNDERS)
        for pod in FOUNDERS:
            pods.data(pod).rename(tmp_path / f"{pod}.volume")
        pods.start(*FOUNDERS)
        pods.wait(lambda: all((pods.data(pod) / "pid").exists() for pod in FOUNDERS))
        report = " ".join(pods.dynamo("health --wait 10s", code=3).split())
        for text in ("/var/lib/dynamo/data", "dynamo restore", "dynamo node bootstrap"):
            assert text in report
        assert pods.execute("dynamo-0", *health_check()).returncode

        pods.stop(*FOUNDERS)
        for pod in FOUNDERS:
            shutil.rmtree(pods.data(pod))
            (tmp_path / f"{pod}.volume").rename(pods.data(pod))
        pods.start(*FOUNDERS)
        pods.healthy()
        assert pods.dynamo("get tea --timeout 10s").strip() == "green"


def test_compose_nodes_wait_for_dns_and_follow_new_addresses_while_running(tmp_path: Path) -> None:
    with running(tmp_path, compose()) as pods:
        for pod in FOUNDERS:
            pods.renumber(pod)
        pods.spawn("dynamo-0")
        for pod in FOUNDERS[1:]:  # these advertise their host names
            pods.spawn(pod, DYNAMO_NODE_CLIENT=f"{pod}:7001")
        pods.wait(lambda: all("waiting for an address" in pods.log(pod) for pod in FOUNDERS))
        pods.publish()
        create_ring(pods)
        pods.healthy()
        start_load(pods)
        for pod in FOUNDERS:
            pods.renumber(pod)
        pods.publish()
        expected = pods.addresses | {pod: pod for pod in FOUNDERS[1:]}
        pods.wait(lambda: pods.healthy() == expected)
        await_writes(pods)
        verify_load(pods)
        assert not pods.execute("dynamo-0", *health_check()).returncode

        assert "node.key_file" in pods.dynamo("keys rotate nodes")
        pods.dynamo("backup /var/lib/dynamo/saved")
        pods.stop("dynamo-0")
        pods.dynamo("restore /var/lib/dynamo/saved/dynamo-0", pod="dynamo-0")
        pods.start("dynamo-0")
        pods.healthy()


def test_sole_founder_edited_settings_and_a_second_ring(tmp_path: Path) -> None:
    manifest = compose()
    manifest.environment.update(
        DYNAMO_CLUSTER_BOOTSTRAP_EXPECT="1",
        DYNAMO_CLUSTER_PARTITIONS="16",
        DYNAMO_NODE_ZONE="west",
        DYNAMO_URL="dynamo://dynamo-0",
    )
    with running(tmp_path, manifest) as pods:
        pods.start("dynamo-0", "dynamo-1")
        create_ring(pods)
        pods.healthy()
        pods.dynamo("cluster join dynamo-1 --timeout 20s")
        pods.dynamo("cluster commit --yes --wait")
        pods.dynamo("put old 1 --timeout 10s")

        pods.stop("dynamo-0", crash=True)
        pods.renumber("dynamo-0")
        pods.publish()
        pods.spawn("dynamo-0", DYNAMO_CLUSTER_N="1")
        pods.wait(lambda: "cluster.n = 1 is ignored" in pods.log("dynamo-0"))
        status = pods.dynamo("status --timeout 10s")
        for text in ("N=2 R=2 W=2", "n = 1 is configured on dynamo-0", "ZONE", "west"):
            assert text in status

        pods.stop("dynamo-0", crash=True)
        pods.renumber("dynamo-0")
        pods.publish()
        pods.spawn("dynamo-0", DYNAMO_CLUSTER_W="1")
        pods.wait(lambda: "different settings" in pods.log("dynamo-1"))
        findings = pods.dynamo("doctor --json --url dynamo://dynamo-1 --timeout 5s", code=5)
        for text in ("it has w = 1 and the ring has w = 2", "set w = 2 for dynamo-0"):
            assert text in findings
        assert "running twice" not in findings

        pods.stop("dynamo-0", "dynamo-1", crash=True)
        shutil.rmtree(pods.data("dynamo-0"))
        pods.start("dynamo-0")
        create_ring(pods)  # by mistake
        assert list(pods.healthy()) == ["dynamo-0"]
        pods.start("dynamo-1")
        rejoin_original_ring(pods)


def rejoin_original_ring(pods: Pods) -> None:
    """Follow the manual, with its `dynamo` commands, while dynamo-0 is in a second ring."""

    def follow(block: int) -> None:
        for step in steps(DOCS / "operating/containers.md", "Rejoin the original ring", block):
            command = step.command.partition(" -- ")[2].replace("dynamo ", '"$0" -m dynamo ', 1)
            done = pods.execute("dynamo-0", "sh", "-c", command, sys.executable)
            assert done.returncode == 0, done.stdout + done.stderr

    pods.wait(lambda: "a node of a separate ring" in pods.log("dynamo-0"))
    assert "may have been created again" in pods.dynamo("health --timeout 10s", code=5)
    assert not pods.execute("dynamo-0", *health_check()).returncode
    pods.dynamo("put new 2 --timeout 10s")
    follow(0)
    pods.stop("dynamo-0")
    shutil.rmtree(pods.data("dynamo-0"))
    pods.start("dynamo-0")
    follow(3)
    assert sorted(pods.healthy()) == ["dynamo-0", "dynamo-1"]
    assert [pods.dynamo(f"get {key} --timeout 10s").strip() for key in ("old", "new")] == ["1", "2"]
