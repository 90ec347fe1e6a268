"""The StatefulSet and rollout.sh, with real Kubernetes controllers and real nodes.

Run it as root:

    micromamba create -p /tmp/k8s -c conda-forge etcd kubernetes-server kubernetes-client
    PATH=/tmp/k8s/bin:$PATH pytest -m slow tests/deploy/test_kubernetes.py
"""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from tests.deploy.pod_load import EXTRA, FOUNDERS, create_ring, scale, start_load, verify_load
from tests.support.docs.pages import DOCS
from tests.support.hosts.kubernetes import BROKEN_IMAGE, ControlPlane, Kubelet, control_plane
from tests.support.hosts.pods import DEPLOY, kubernetes_objects, running, statefulset

pytestmark = [pytest.mark.net, pytest.mark.slow, pytest.mark.timeout(900)]

MANIFEST = (DEPLOY / "statefulset.yaml").read_text()
ROLLOUT = ["sh", str(DEPLOY / "rollout.sh")]


@pytest.fixture
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    with control_plane(tmp_path_factory.mktemp("kubernetes")) as plane:
        yield plane


@pytest.fixture
def kubelet(plane: ControlPlane, tmp_path: Path) -> Iterator[Kubelet]:
    with running(tmp_path, statefulset()) as nodes:
        yield Kubelet(plane, nodes)


def bootstrap(kubelet: Kubelet, manifest: str = MANIFEST, options: str = "") -> None:
    kubelet.plane.kubectl(f"apply {options} --filename -", manifest)
    kubelet.wait(lambda: kubelet.nodes.processes.keys() == {*FOUNDERS})
    create_ring(kubelet.nodes)
    await_ready(kubelet, FOUNDERS)


def await_ready(kubelet: Kubelet, pods: list[str]) -> None:
    kubelet.wait(lambda: kubelet.ready == {*pods})
    kubelet.fewest_ready = len(pods)


def set_image(kubelet: Kubelet, image: str) -> None:
    kubelet.plane.kubectl(f"set image statefulset/dynamo dynamo={image}")


def images(kubelet: Kubelet) -> list[str]:
    return [pod["spec"]["containers"][0]["image"] for pod in kubelet.plane.pods().values()]


def roll_out(kubelet: Kubelet, blocked: bool = False) -> str:
    """Run rollout.sh and return its output. `kubelet.terminated` has the pods that it replaced."""
    kubelet.terminated.clear()
    environment = kubelet.environment | ({"TIMEOUT": "8"} if blocked else {})
    with subprocess.Popen(ROLLOUT, env=environment, stdout=subprocess.PIPE, text=True) as script:
        try:
            kubelet.wait(lambda: script.poll() is not None)
        finally:
            script.kill()
        output, _ = script.communicate()
    assert script.returncode == int(blocked), output
    return output


def test_rollout_stops_no_ready_pod_while_another_is_unready(kubelet: Kubelet) -> None:
    bootstrap(kubelet)
    start_load(kubelet.nodes)
    kubelet.failing.add("dynamo-0")
    await_ready(kubelet, FOUNDERS[1:])
    set_image(kubelet, "dynamo:new")
    roll_out(kubelet, blocked=True)
    assert kubelet.terminated == ["dynamo-0"]

    # A node drain is refused too.
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "dynamo-1"}}
    url = "/api/v1/namespaces/default/pods/dynamo-1/eviction"
    refused = kubelet.plane.run(f"create --raw {url} --filename -", json.dumps(eviction))
    assert "disruption budget" in refused.stderr

    kubelet.failing.clear()
    roll_out(kubelet)
    assert kubelet.terminated == ["dynamo-2", "dynamo-1"]
    assert (images(kubelet), kubelet.fewest_ready) == (["dynamo:new"] * 3, 2)
    verify_load(kubelet.nodes)


def test_broken_image_reaches_one_pod_and_can_be_rolled_back(kubelet: Kubelet) -> None:
    bootstrap(kubelet)
    kubelet.nodes.healthy()
    set_image(kubelet, BROKEN_IMAGE)
    roll_out(kubelet, blocked=True)
    assert images(kubelet) == ["dynamo:local", "dynamo:local", BROKEN_IMAGE]
    kubelet.plane.kubectl("rollout undo statefulset/dynamo")
    roll_out(kubelet)
    assert kubelet.terminated == ["dynamo-2"]
    assert (images(kubelet), kubelet.fewest_ready) == (["dynamo:local"] * 3, 2)


def test_rollout_waits_for_new_pods_to_join_and_the_ring_scales_back(kubelet: Kubelet) -> None:
    bootstrap(kubelet)
    start_load(kubelet.nodes)
    set_image(kubelet, "dynamo:new")
    kubelet.plane.kubectl("scale statefulset/dynamo --replicas 5")
    kubelet.wait(lambda: len(kubelet.nodes.processes.keys() & EXTRA) == 2)
    roll_out(kubelet, blocked=True)
    assert kubelet.terminated == []
    scale(kubelet.nodes, "join")
    await_ready(kubelet, FOUNDERS + EXTRA)
    roll_out(kubelet)
    assert (images(kubelet), kubelet.fewest_ready) == (["dynamo:new"] * 5, 4)
    scale(kubelet.nodes, "leave")
    kubelet.plane.kubectl("scale statefulset/dynamo --replicas 3")
    kubelet.wait(lambda: list(kubelet.plane.pods()) == FOUNDERS)
    assert list(kubelet.nodes.healthy()) == FOUNDERS
    verify_load(kubelet.nodes)


def test_rollout_stops_no_pod_while_a_member_has_no_pod(kubelet: Kubelet) -> None:
    bootstrap(kubelet)
    kubelet.plane.kubectl("scale statefulset/dynamo --replicas 2")
    kubelet.wait(lambda: list(kubelet.plane.pods()) == FOUNDERS[:2])
    set_image(kubelet, "dynamo:new")
    assert "waiting for a healthy ring" in roll_out(kubelet, blocked=True)
    assert kubelet.terminated == []


def test_ring_recovers_from_a_full_outage(kubelet: Kubelet) -> None:
    bootstrap(kubelet)
    kubelet.nodes.dynamo("put tea green --timeout 20s")
    delete_all = "delete pods --selector app.kubernetes.io/name=dynamo --wait=false"
    kubelet.nodes.stop(*FOUNDERS, crash=True)
    kubelet.plane.kubectl(f"{delete_all} --force")
    await_ready(kubelet, FOUNDERS)
    assert "green" in kubelet.nodes.dynamo("get tea --timeout 20s")

    # If the fix is a new template, the disruption budget allows no eviction.
    set_image(kubelet, BROKEN_IMAGE)
    kubelet.plane.kubectl(delete_all)
    kubelet.wait(lambda: images(kubelet) == [BROKEN_IMAGE] * 3)
    await_ready(kubelet, [])
    set_image(kubelet, "dynamo:fixed")
    assert "disruption budget" in roll_out(kubelet, blocked=True)
    kubelet.plane.kubectl(delete_all)
    await_ready(kubelet, FOUNDERS)
    assert images(kubelet) == ["dynamo:fixed"] * 3
    assert "green" in kubelet.nodes.dynamo("get tea --timeout 20s")


@pytest.mark.parametrize("options", ["", "--server-side"])
def test_upgrade_from_the_0_4_0_manifest_stops_no_ready_pod(options: str, kubelet: Kubelet) -> None:
    earlier = kubernetes_objects()
    del earlier[-1]["spec"]["updateStrategy"]
    bootstrap(kubelet, yaml.safe_dump_all(earlier), options)
    kubelet.failing.add("dynamo-0")
    await_ready(kubelet, FOUNDERS[1:])
    if options:
        notes = (DOCS / "operating/upgrade-notes.md").read_text()
        (patch,) = re.findall(r"^kubectl (patch .*)", notes, re.M)
        kubelet.plane.kubectl(patch)
    current = MANIFEST.replace("dynamo:local", "dynamo:new")
    kubelet.plane.kubectl(f"apply {options} --filename -", current)
    roll_out(kubelet, blocked=True)
    assert kubelet.terminated == ["dynamo-0"]


def test_script_uses_the_given_namespace_and_fails_without_the_statefulset(
    plane: ControlPlane,
) -> None:
    plane.kubectl("create namespace shop")
    plane.kubectl("apply --namespace shop --filename -", MANIFEST)
    plane.kubectl("wait --namespace shop --for create pod/dynamo-2 --timeout 50s")
    plane.kubectl("set image --namespace shop statefulset/dynamo dynamo=dynamo:new")
    options = {"env": plane.environment | {"TIMEOUT": "8"}, "capture_output": True, "text": True}
    missing = subprocess.run(ROLLOUT, **options)
    assert (missing.returncode, "NotFound" in missing.stderr) == (1, True)
    pending = subprocess.run([*ROLLOUT, "--namespace", "shop"], **options)
    assert pending.stdout.count("evicted") == 3
