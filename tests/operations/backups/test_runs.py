"""The parts of a backup come from one run, cover every partition, and are verified."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from dynamo.admin import backup as runs
from dynamo.cli.common import exits
from dynamo.core.cluster.ring import DONE, Ownership
from dynamo.embedded.ring import LocalRing, local
from dynamo.operations.backups import directory as backup_directory
from dynamo.operations.backups.coverage import NodeState, find_gaps
from dynamo.operations.backups.node_fetch import NodeFetch
from tests.support.commands import Out, run_json, run_text


@pytest.fixture
def ring(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalRing]:
    with local(nodes=3, path=tmp_path / "ring", partitions=8) as made:
        monkeypatch.setenv("DYNAMO_URL", made.url)
        monkeypatch.chdir(tmp_path)
        write(made, "old")
        yield made


def write(ring: LocalRing, prefix: str) -> None:
    with ring.client(timeout=10) as kv:
        kv.put_many({f"{prefix}{number}": os.urandom(500) for number in range(50)}).check()


def keys(capsys: Out, directory: str) -> int:
    return run_json(capsys, "verify", directory)["buckets"][0]["keys"]


def interrupt_at(name: str, capsys: Out, *command: str) -> None:
    real = NodeFetch.verify

    def verify(self, progress):
        if self.held["node"] == name:
            raise KeyboardInterrupt
        return real(self, progress)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(NodeFetch, "verify", verify)
        run_text(capsys, *command, code=exits.INTERRUPTED)


@pytest.mark.thorough
@pytest.mark.net
def test_a_part_from_another_command_cannot_complete_a_backup(ring: LocalRing, capsys: Out) -> None:
    for directory in "a", "b":
        run_json(capsys, "backup", directory, "--fetch")
    shutil.rmtree("b/n2")
    shutil.copytree("a/n2", "b/n2")
    (problem,) = run_json(capsys, "verify", "b", code=5)["problems"]
    assert "mixes parts of 2 runs" in problem
    shutil.rmtree("b/n2")
    run_json(capsys, "backup", "b", "--fetch", "--node", "n2")
    assert "mixes parts" in run_text(capsys, "verify", "b", code=5)[0]


@pytest.mark.thorough
@pytest.mark.net
class TestRuns:
    def test_an_interrupted_run_is_resumed_or_replaced(self, ring: LocalRing, capsys: Out) -> None:
        interrupt_at("n3", capsys, "backup", "a", "--fetch")
        write(ring, "new")
        assert run_json(capsys, "backup", "a", "--fetch")["resumed"]
        assert keys(capsys, "a") == 50

        interrupt_at("n3", capsys, "backup", "b", "--fetch")
        write(ring, "newer")
        ring.stop("n3")
        assert [*run_json(capsys, "backup", "b", "--fetch", code=5)["missing"]] == ["n3"]
        ring.start("n3")
        interrupt_at("n3", capsys, "backup", "b", "--fetch")
        assert len(run_text(capsys, "salvage", "b")[0].splitlines()) == 100  # still the first run
        report = run_json(capsys, "backup", "b", "--fetch")
        assert (keys(capsys, "b"), len({note["run"] for note in report["nodes"]})) == (150, 1)
        assert sorted(os.listdir(report["displaced"])) == ["n1", "n2"]

    def test_a_run_is_not_resumed_without_a_node_that_has_left(
        self, ring: LocalRing, capsys: Out
    ) -> None:
        ring.change([{"verb": "join", "node": ring.add_node()}])
        interrupt_at("n2", capsys, "backup", "a", "--fetch")
        ring.leave("n4")
        assert not run_json(capsys, "backup", "a", "--fetch")["resumed"]
        assert keys(capsys, "a") == 50

    def test_a_finished_or_locked_directory_is_not_changed(
        self, ring: LocalRing, capsys: Out
    ) -> None:
        commands = [("backup", "fetched", "--fetch"), ("backup", "on-nodes")]
        for command in commands:
            run_json(capsys, *command)
        ring.change([{"verb": "join", "node": ring.add_node()}])
        for command in (*commands, (*commands[0], "--node", "n4")):
            assert "SKIPPED" in run_text(capsys, *command, code=5)[0]
            assert sorted(os.listdir(command[1])) == ["n1", "n2", "n3"]
        Path("locked").mkdir()
        with backup_directory.locked(Path("locked"), shared=True):
            assert "another command" in run_text(capsys, "backup", "locked", "--fetch", code=5)[0]
            for name in ring.nodes:
                run_json(capsys, "backup", "locked", "--fetch", "--node", name)
        assert keys(capsys, "locked") == 50

    def test_a_restart_before_the_snapshot_is_noticed(
        self, ring: LocalRing, capsys: Out, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        prepare, restarts = runs._prepare, ["n2"]

        def prepare_and_restart(*args):
            outcome = prepare(*args)
            while restarts:
                ring.stop(name := restarts.pop())
                ring.start(name)
            return outcome

        monkeypatch.setattr(runs, "_prepare", prepare_and_restart)
        assert "restarted" in run_json(capsys, "backup", "a", code=5)["missing"]["n2"]
        assert "n2 restarted" in run_json(capsys, "verify", "a", code=5)["problems"][0]
        restarts.append("n2")
        assert all(note["prepared"] for note in run_json(capsys, "backup", "b", "--fetch")["nodes"])

    @pytest.mark.rocksdb
    def test_a_corrupt_store_gives_no_backup(self, ring: LocalRing, capsys: Out) -> None:
        run_json(capsys, "backup", "intact", "--fetch")
        # Otherwise the flushes of the backups can start a compaction, which finds the damage first.
        run_json(capsys, "node", "compact", "n2")
        table = max(ring.path.glob("n2/data/*.sst"), key=lambda path: path.stat().st_size)
        with table.open("r+b") as file:
            file.seek(table.stat().st_size // 2)
            file.write(bytes(100))
        for command in (("a",), ("b", "--fetch", "--keep", "1")):
            report = run_json(capsys, "backup", *command, code=5)
            assert "failed verification" in report["missing"]["n2"]
        assert sorted(os.listdir("a")) == ["n1", "n3"]
        assert sorted(os.listdir("b")) == ["n1", "n2.part", "n3"]
        assert keys(capsys, "intact") == 50


def state(readers: str, synced: bool = True) -> NodeState:
    """A node's state in a ring of one partition. Later replica sets are later in the alphabet."""
    ownership = Ownership(ord(readers[-1]) - len(readers), DONE, 0, tuple(readers), ())
    return NodeState({0: ownership}, {}, bytes([synced]), [b""], 1)


@pytest.mark.parametrize(
    ("states", "gap"),
    [
        ({"a": state("abc"), "b": state("abc")}, ""),
        ({"a": state("abc")}, "lacks b and c"),
        ({"a": state("abc"), "b": state("abc", synced=False)}, "does not cover 1 partition"),
        ({"a": state("abc"), "b": state("abd"), "d": state("abd")}, ""),
        # The new replicas were saved before they had the data, and the old ones after the move.
        ({x: state("def" if x in "abc" else "abc") for x in "abcdef"}, "does not cover"),
        ({"a": state("abc"), "b": state("a"), "c": state("a")}, "does not cover"),
    ],
)
def test_parts_without_a_run_must_cover_each_partition(
    states: dict[str, NodeState], gap: str
) -> None:
    gaps = " ".join(find_gaps([], states))
    assert gap in gaps
    assert bool(gaps) == bool(gap)


def test_a_run_is_disturbed_by_a_new_member_or_a_node_that_was_not_prepared() -> None:
    notes = {name: {"members": ["a", "b"], "prepared": True} for name in "ab"}
    assert runs._find_disturbances(notes, ["a", "b"]) == {}
    notes["a"]["prepared"] = False
    notes["b"]["members"].append("c")
    assert sorted(runs._find_disturbances(notes, ["a", "b"])) == ["a", "c"]
