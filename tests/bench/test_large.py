"""The suite `large`: its verdicts, and a run at its smallest size."""

from __future__ import annotations

import shutil
import subprocess
import sys

import pytest

from bench.large import suite
from bench.large.network import ISOLATED
from tests.bench.run_suite import run

pytestmark = pytest.mark.thorough

GOOD = {"copies": 2.2, "put_s": [0.8], "call_s": [0.01], "failed_puts": 0, "failed_calls": 0}


@pytest.mark.skipif(sys.platform != "linux", reason="needs network namespaces")
@pytest.mark.parametrize(
    ("changes", "code"),
    [({}, 0), ({"copies": 2.4}, 1), ({"failed_calls": 1}, 1), ({"wrong": 1}, 1)],
)
def test_a_missed_goal_fails_the_run(capsys, monkeypatch, changes, code):
    monkeypatch.setattr(suite, "_measure", lambda *_: GOOD | {"wrong": 0} | changes)
    assert run(capsys, ["large", "--base", "."])["good"] == (not code)


@pytest.mark.slow
def test_real_nodes_send_a_large_value_over_limited_links(capsys):
    probe = [*ISOLATED, "tc", "qdisc", "add", "dev", "lo", "root", "htb"]
    if not shutil.which("unshare") or subprocess.run(probe, capture_output=True).returncode:
        pytest.skip("needs user namespaces and iproute2")
    (measured,) = run(capsys, ["large", "--repeats", "1", "--puts", "1"])["runs"]["this"]
    assert not measured["wrong"]
    assert 2 <= measured["copies"] < 3
