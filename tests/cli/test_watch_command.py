"""`dynamo watch`."""

from __future__ import annotations

import json
import signal
import subprocess
import sys

import pytest

import dynamo
from dynamo.cli.common import exits
from tests.support.commands import run_json, run_text

pytestmark = [pytest.mark.net, pytest.mark.thorough]


@pytest.fixture(scope="module")
def ring():
    with dynamo.local(nodes=1, durability="memory", partitions=4) as ring:
        yield ring


def test_each_change_is_flushed_to_a_pipe_until_ctrl_c(ring):
    command = [sys.executable, "-m", "dynamo", "watch", "k", "--url", ring.url]
    with (
        ring.client(timeout=10) as kv,
        subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as cli,
    ):
        try:
            assert cli.stdout.readline().endswith("  k  (no value)\n")
            kv["k"] = "two\nlines"
            assert cli.stdout.readline().endswith("  k  two\\nlines\n")
            kv.put("k", 2, context=None)
            assert "(2 siblings)" in cli.stdout.readline()
            cli.send_signal(signal.SIGINT)
            assert cli.wait(30) == exits.INTERRUPTED
        finally:
            cli.kill()


def test_a_group_entry_is_printed_as_json(ring, capsys):
    with ring.client(timeout=10) as kv:
        kv.group("ada")[17] = {"total": 30}
    for key in ((), ("int:17",)):
        entry = run_json(capsys, "watch", *key, "--count", "1", "-g", "ada", "--url", ring.url)
        assert (entry["group"], entry["key"], entry["siblings"]) == ("ada", 17, [{"total": 30}])


@pytest.mark.parametrize(("flags", "initial"), [((), ["a", "b"]), (("--from-now",), [])])
def test_a_mark_separates_the_initial_state_from_changes(ring, flags, initial):
    name, count = f"group{len(initial)}", str(len(initial) + 1)
    command = [sys.executable, "-m", "dynamo", "watch", "-g", name, "--mark-initial", *flags]
    command += ["--count", count, "--json", "--url", ring.url]
    with ring.client(timeout=10) as kv:
        kv.group(name).put_many({"a": 1, "b": 2})
        with subprocess.Popen(command, stdout=subprocess.PIPE) as cli:
            try:
                lines = map(json.loads, cli.stdout)
                assert [next(lines)["key"] for _ in initial] == initial
                assert next(lines) == {"initial_complete": True}
                kv.group(name)["c"] = 3
                assert [line["key"] for line in lines] == ["c"]
            finally:
                cli.kill()


@pytest.mark.parametrize(
    "arguments",
    [(), ("-g", "ada", "--after", "x"), ("k", "--count", "0"), ("k", "--from-now", "--after", "x")],
)
def test_invalid_usage_is_rejected(ring, capsys, arguments):
    run_text(capsys, "watch", *arguments, "--url", ring.url, code=exits.USAGE)
