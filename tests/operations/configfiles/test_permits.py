"""`dynamo config init` gives permits and access keys only to a new ring."""

from __future__ import annotations

import json
import os
import shutil
from itertools import count
from pathlib import Path

import pytest

from dynamo.cli.common.exits import REFUSED, USAGE
from dynamo.operations.configfiles import overwrite
from dynamo.server.config import load
from tests.support.rings.processes.operator_ring import run, succeed

INIT = "config init ring --nodes 3"
NAMES = ["n1", "n2", "n3"]


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in "DYNAMO_URL", "DYNAMO_KEY":
        monkeypatch.delenv(name, raising=False)


def contents(pattern: str = "*") -> dict[str, bytes]:
    return {x.name: x.read_bytes() for x in Path("ring").glob(pattern) if x.is_file()}


def permitted() -> list[str]:
    """Return the files that have a permit, all of which must be for one ring."""
    permits = contents("*.permit")
    assert len({*permits.values()}) <= 1
    return sorted(name.removesuffix(".permit") for name in permits)


def use_permits(*names: str) -> None:
    """Leave what nodes leave that have started, and whose data is unmounted or elsewhere."""
    for name in names or NAMES:
        Path(f"ring/{name}.permit").unlink()


def has_keys(name: str = "n1") -> bool:
    return load(Path(f"ring/{name}.toml"), {}, make=False).key is not None


def report(line: str) -> dict:
    return json.loads(succeed(f"{line} --json").out)


class TestNewRing:
    @pytest.mark.parametrize("option", ["", "--secure"])
    def test_it_has_permits_and_private_keys(self, option):
        assert "notes" not in report(f"{INIT} {option}")
        assert permitted() == NAMES
        assert has_keys()
        for name in "cluster.secret", "admin.key", "n1.key":
            assert Path("ring", name).stat().st_mode & 0o077 == 0

    def test_an_empty_mount_point_is_no_sign_of_an_existing_ring(self):
        Path("ring/n1/lost+found").mkdir(parents=True)
        succeed(INIT)
        assert permitted() == NAMES

    def test_no_auth_writes_no_keys_and_unsets_that_of_another_ring(self, monkeypatch):
        monkeypatch.setenv("DYNAMO_KEY", "other.key")
        assert "unset DYNAMO_KEY" in report(f"{INIT} --no-auth")["next"]
        assert (permitted(), has_keys(), contents("*.key")) == (NAMES, False, {})

    @pytest.mark.parametrize("hosts", ["10.0.0.1", "127.0.0.1,db2", "127.example.org"])
    def test_no_auth_requires_loopback(self, hosts):
        assert run(f"config init ring --no-auth --hosts {hosts}").code == USAGE
        assert not Path("ring").exists()

    def test_the_admin_key_of_another_ring_is_refused(self):
        succeed("config init other")
        Path("ring").mkdir()
        shutil.copy("other/admin.key", "ring")
        assert (run(INIT).code, [*contents()]) == (REFUSED, ["admin.key"])


class TestRingThatNeverStarted:
    @pytest.mark.parametrize("option", ["", "--no-auth"])
    def test_it_stays_startable_with_any_members(self, option):
        succeed(f"{INIT} {option}", "config init --join ring/n1.toml")
        for nodes, names in (3, NAMES), (2, NAMES[:2]), (1, ["dynamo"]), (3, NAMES):
            assert "notes" not in report(f"config init ring --force {option} --nodes {nodes}")
            assert permitted() == names

    def test_repeating_the_command_changes_nothing(self):
        succeed(INIT)
        before = contents()
        assert run(INIT).code == REFUSED
        succeed(f"{INIT} --force")
        assert contents() == before

    def test_an_edited_file_is_kept_although_another_is_missing(self):
        succeed(INIT)
        Path("ring/n3.toml").unlink()
        with open("ring/n1.toml", "a") as file:
            file.write("# edited\n")
        before = contents()
        assert (run(INIT).code, contents()) == (REFUSED, before)


class TestExistingRing:
    @pytest.mark.parametrize("remaining", ["*", "*.toml", "n3.*", "cluster.secret", "n2.key"])
    @pytest.mark.parametrize("nodes", [3, 4])
    def test_no_permit_is_issued_whichever_files_remain(self, remaining, nodes):
        succeed(INIT)
        use_permits()
        for name in contents().keys() - contents(remaining).keys():
            Path("ring", name).unlink()
        steps = report(f"config init ring --force --nodes {nodes}")
        assert (permitted(), has_keys()) == ([], True)
        assert "dynamo node bootstrap -c ring/n1.toml" in steps["notes"][-1]
        assert not [step for step in steps["next"] if " put " in step]

    def test_data_counts_even_if_every_permit_is_there(self):
        succeed(INIT)
        Path("ring/n1").mkdir()
        Path("ring/n1/CURRENT").touch()
        assert run(f"{INIT} --force --name other", typed="no").code == REFUSED
        for file in Path("ring").glob("*.toml"):
            file.unlink()
        succeed("config init ring --nodes 4")
        assert permitted() == []

    def test_a_member_that_has_not_started_keeps_its_permit_only_for_the_same_members(self):
        succeed(INIT)
        use_permits("n1", "n2")
        before = contents()
        succeed(f"{INIT} --force")
        assert contents() == before
        succeed("config init ring --force --nodes 4")
        assert permitted() == []

    def test_permits_that_are_marked_as_used_are_not_renewed(self):
        succeed(INIT)
        for file in [*Path("ring").glob("*.permit")]:
            file.rename(file.with_suffix(".permit-used"))
        before = contents()
        succeed(f"{INIT} --force")
        assert contents() == before
        succeed("config init ring --force --nodes 4")
        assert contents("*.permit*") == {}

    def test_a_ring_in_memory_keeps_its_permits_and_is_not_given_keys(self):
        succeed(f"{INIT} --durability memory --no-auth")
        before = contents()
        succeed(f"{INIT} --durability memory --force")
        assert (contents(), permitted()) == (before, NAMES)

    def test_a_second_file_for_one_of_its_nodes_is_refused(self):
        succeed("config init ring")
        use_permits("dynamo")
        before = contents()
        assert (run(INIT).code, contents()) == (REFUSED, before)

    def test_a_ring_without_keys_is_not_given_any(self):
        succeed(f"{INIT} --no-auth")
        use_permits()
        before = contents()
        succeed(f"{INIT} --force")
        assert contents() == before

    @pytest.mark.parametrize("option", ["--secure", "--no-auth"])
    def test_joining_and_rewritten_members_follow_the_ring_and_have_no_permit(self, option):
        join = "config init --join ring/n1.toml"
        succeed(f"{INIT} {option}", join, f"{join} --members n3")
        assert permitted() == ["n1", "n2"]
        assert has_keys("n3") == has_keys("n4") == (option == "--secure")
        assert run(f"{join} {option}").code == USAGE


class TestInterruption:
    @pytest.mark.parametrize("before", ["", "config init ring --nodes 2"], ids=["new", "forced"])
    def test_the_command_can_be_repeated_after_any_write(self, before, monkeypatch):
        """Each copy of the directory is what a process leaves that is killed at that point."""
        line, numbers, fsync = f"{INIT} {'--force' if before else ''}", count(), os.fsync
        if before:
            succeed(before)
        Path("ring").mkdir(exist_ok=True)
        monkeypatch.setattr(os, "fsync", lambda _: shutil.copytree("ring", f"at{next(numbers)}"))
        succeed(line)
        monkeypatch.setattr(os, "fsync", lambda _: None)
        copies = [*Path().glob("at*")]
        assert len(copies) > 10
        for copy in copies:
            shutil.rmtree("ring")
            copy.rename("ring")
            if before or len(contents("*.toml")) < len(NAMES):
                assert "notes" not in report(line), copy
            assert permitted() == NAMES, copy
            succeed("config check ring/n1.toml ring/n2.toml ring/n3.toml")
        monkeypatch.setattr(os, "fsync", fsync)

    @pytest.mark.parametrize("state", ["missing", "never started", "partly started"])
    def test_a_failed_write_leaves_the_files_as_they_were(self, state, monkeypatch):
        def write(file, text):
            file.write_text(text[:10])
            if file.name == "n4.toml":
                raise OSError(28, "No space left on device")

        if state != "missing":
            succeed(INIT)
        if state == "partly started":
            use_permits("n1")
        before = contents()
        monkeypatch.setattr(overwrite, "write_user_file", write)
        assert "No space" in run("config init ring --nodes 4 --force").err
        assert contents() == before

    @pytest.mark.parametrize("name", ["''", "'a\"b'"])
    def test_invalid_arguments_leave_the_files_as_they_were(self, name):
        succeed(f"{INIT} --no-auth")
        before = contents()
        outcome = run(f"config init ring --nodes 4 --force --name {name}")
        assert (outcome.code, contents()) == (USAGE, before)
        assert "draft" not in outcome.err
