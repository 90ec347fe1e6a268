"""A job deletes or truncates the write-ahead logs of a running ring."""

import os

import pytest

import dynamo
from dynamo.cli.main import main
from dynamo.embedded.pidfile import until
from tests.support.corrupt_store import log_of

pytestmark = [pytest.mark.net, pytest.mark.thorough]


def await_health(ring, capsys, *texts):
    """Wait until `dynamo health` prints all texts, and return its exit code."""
    codes = []

    def is_reported():
        codes.append(main(["health", "--url", ring.url]))
        output = "".join("".join(capsys.readouterr()).split())
        return all("".join(str(text).split()) in output for text in texts)

    assert until(is_reported, 30)
    return codes[-1]


def test_no_write_is_lost_if_all_logs_are_deleted_and_all_nodes_crash(tmp_path, engine, capsys):
    names = ["n1", "n2"]
    with dynamo.local(2, tmp_path, partitions=4) as ring, ring.client(timeout=30) as kv:
        kv["before"] = 1
        logs = [log_of(tmp_path / name / "data") for name in names]
        for log in logs:
            log.unlink()
        await_health(ring, capsys, *logs, "rotates log files")
        kv["after"] = 2
        for action in (ring.kill, ring.start):
            for name in names:
                action(name)
        assert (kv["before"], kv["after"]) == (1, 2)


def test_a_node_that_cannot_save_its_log_rejects_puts_and_deletes(tmp_path, capsys):
    with dynamo.local(1, tmp_path, partitions=4, engine="sqlite") as ring, ring.client() as kv:
        kv.put("k", 1, timeout=30)
        os.truncate(log := log_of(tmp_path / "n1/data"), 0)
        assert await_health(ring, capsys, log, "rejecting writes", "export") != 0
        with pytest.raises(dynamo.QuorumUnavailable, match="truncated"):
            kv.put("k", 2, timeout=1)
        with pytest.raises(dynamo.QuorumUnavailable, match="truncated"):
            kv.delete("k", timeout=1)


@pytest.mark.rocksdb
def test_health_reports_a_start_without_the_latest_writes(tmp_path, capsys):
    with dynamo.local(1, tmp_path, partitions=4) as ring:
        ring.stop("n1")
        ring.start("n1")  # the ring's own state is now in a table
        ring.kill("n1")
        os.truncate(log_of(tmp_path / "n1/data"), 0)
        ring.start("n1")
        await_health(ring, capsys, "started without its latest writes", tmp_path / "n1/data")
