"""The helpers that make the tests cheaper do not change what is tested."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.plugins.forked_nodes import PROGRAM
from tests.support.repetitions import each_value_once

pytestmark = pytest.mark.thorough


def test_each_value_is_in_a_combination_that_is_not_slow():
    cases = each_value_once("abc", [1, 2])
    assert len({case.values for case in cases}) == 6
    assert [case.values for case in cases if not case.marks] == [("a", 1), ("b", 2), ("c", 1)]


@pytest.mark.net
@pytest.mark.skipif(sys.platform != "linux", reason="nodes are forked only on Linux")
def test_a_forked_node_gets_its_directory_and_environment_and_reports_its_exit(tmp_path, request):
    if request.config.getoption("--no-fork-server"):
        pytest.skip("nodes are not forked")
    os.mkfifo(tmp_path / "node.toml")  # the node waits for its configuration
    options = {"cwd": tmp_path, "env": os.environ | {"DYNAMO_CLUSTER_PARTITIONS": "many"}}
    options |= {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    command = [sys.executable, "-m", "dynamo", "node", "start", "-c", "node.toml"]

    def run(*prefix):
        with subprocess.Popen([*prefix, *command], **options) as node:
            with open(tmp_path / "node.toml", "w"):
                is_forked = str(PROGRAM) in Path(f"/proc/{node.pid}/cmdline").read_text()
            return is_forked, node.communicate(), node.returncode

    (is_forked, *forked), (is_control_forked, *control) = run(), run("env")
    assert (is_forked, is_control_forked) == (True, False)
    assert forked == control
    assert "DYNAMO_CLUSTER_PARTITIONS" in forked[0][1]
