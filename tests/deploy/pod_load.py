"""Runs a checked load on a ring of pods, and scales that ring."""

from __future__ import annotations

import sys

from tests.support.hosts.pods import OPERATOR, Pods, pod_spec

FOUNDERS = ["dynamo-0", "dynamo-1", "dynamo-2"]
EXTRA = ["dynamo-3", "dynamo-4"]


def passes(pods: Pods, pod: str, probe: str) -> bool:
    (container,) = pod_spec()["containers"]
    get = container[probe]["httpGet"]
    port = next(x["containerPort"] for x in container["ports"] if x["name"] == get["port"])
    url = f"http://{pods.addresses[pod]}:{port}{get['path']}"
    code = f"import urllib.request as r; r.urlopen({url!r}, timeout=5)"
    return not pods.execute(OPERATOR, sys.executable, "-c", code).returncode


def create_ring(pods: Pods) -> None:
    pods.dynamo("node bootstrap", pod=FOUNDERS[0])


def start_load(pods: Pods) -> None:
    pods.spawn(OPERATOR, sys.executable, "-m", "tests.support.applications.checked_load")
    await_writes(pods)


def await_writes(pods: Pods) -> None:
    before = pods.log(OPERATOR).count("delete")
    pods.wait(lambda: pods.log(OPERATOR).count("delete") >= before + 3)


def verify_load(pods: Pods) -> None:
    pods.stop(OPERATOR)
    assert "verified" in pods.log(OPERATOR)


def scale(pods: Pods, verb: str) -> None:
    for pod in EXTRA:
        pods.wait(lambda pod=pod: passes(pods, pod, "startupProbe"))
        pods.dynamo(f"cluster {verb} {pod} --timeout 20s")
    pods.dynamo("cluster commit --yes --wait")
