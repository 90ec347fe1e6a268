"""Backups and exports name their ring, and a rollback refuses those of another ring."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace

import dynamo
from dynamo.admin.connection import Topology
from dynamo.cli.common.exits import OK, REFUSED
from dynamo.operations.backups.ring_identity import RingIdentity
from tests.support.builds import releases
from tests.support.docs import json_fields
from tests.support.rings.processes.operator_ring import ring, run, succeed  # noqa: F401

pytestmark = [pytest.mark.net, pytest.mark.thorough]

SOURCES = ("backup", "backup/n1", "export.jsonl.gz", "salvaged.jsonl")
UNKNOWN = "does not name its ring"


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    """Two rings of the same name, each with a directory of `SOURCES`."""
    folder = tmp_path_factory.mktemp("saved")
    with dynamo.local(nodes=1, partitions=4) as prod, dynamo.local(nodes=1, partitions=4) as other:
        for name, local in ("prod", prod), ("staging", other):
            lines = f"put {name} 1", f"backup {folder}/{name}/backup"
            lines += (f"export {folder}/{name}/export.jsonl.gz",)
            succeed(*(f"{line} --url {local.url}" for line in lines))
            salvaged = succeed(f"salvage {folder}/{name}/backup").out
            (folder / name / "salvaged.jsonl").write_text(salvaged)
        yield folder, prod.url


@pytest.fixture
def prod(saved, monkeypatch):
    monkeypatch.chdir(saved[0])
    monkeypatch.setenv("DYNAMO_URL", saved[1])
    succeed("rollback prod/backup --delete-new --yes")


def rewritten(source: str, *without: str) -> str:
    """Return a copy of a one-line export without some markers, or fields of its end marker."""
    line = json.loads(Path(source).read_text())
    for name in without:
        del (line if name.startswith("export") else line["export_end"])[name]
    Path("old.jsonl").write_text(json.dumps(line, separators=(",", ":")) + "\n")
    return "old.jsonl"


@pytest.mark.parametrize("source", SOURCES)
def test_a_source_from_another_ring_is_a_risk(prod, source):
    assert "another ring" not in run(f"rollback prod/{source} --delete-new", typed="no").err
    for option in "", "--delete-new":
        outcome = run(f"rollback staging/{source} {option}", typed="default")
        assert (outcome.code, "from another ring" in outcome.err) == (REFUSED, True)
    drill = run(f"rollback staging/{source} --dry-run", typed="no")
    assert (drill.code, drill.has_asked, "from another ring" in drill.err) == (OK, False, True)
    line = f"rollback staging/{source} --delete-new --yes"
    for outcome in run(line), run(line, typed="yes"), run(f"{line} --json"):
        assert (outcome.code, "--allow-other-ring" in outcome.err) == (REFUSED, True)
    assert json.loads(outcome.err)["code"] == "needs_confirmation"
    assert succeed("scan").out == "prod\n"
    result = json.loads(succeed(f"{line} --allow-other-ring --json").out)
    assert "from another ring" in result["warnings"][0]
    assert succeed("scan").out == "staging\n"


def test_an_export_asks_before_it_replaces_one_of_another_ring_or_of_an_unknown_one(prod):
    json_fields.check(json.loads(succeed("export").out), "ExportedKey")
    for file in "staging/export.jsonl.gz", rewritten("prod/salvaged.jsonl", "ring"):
        assert run(f"export {file}", typed="no").code == REFUSED


def test_an_export_that_names_no_ring_causes_only_a_warning(prod):
    source = rewritten("staging/salvaged.jsonl", "ring")
    assert UNKNOWN in succeed(f"rollback {source} --delete-new --yes").err
    assert succeed("scan").out == "staging\n"


def test_a_ring_with_the_same_secret_and_another_id_is_another_ring(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    sources = "saved", "export.jsonl", "salvaged.jsonl"
    with dynamo.local(nodes=1, partitions=4, path="ring") as local:
        monkeypatch.setenv("DYNAMO_URL", local.url)
        succeed("put old 1", "backup saved --fetch", "export export.jsonl")
        Path("salvaged.jsonl").write_text(succeed("salvage saved").out)
        for source in sources:
            assert "Warning" not in succeed(f"rollback {source} --yes").err
        real = Topology.of
        monkeypatch.setattr(Topology, "of", lambda x: real(replace(x, ring_id=(1 << 62,))))
        for source in sources:
            outcome = run(f"rollback {source} --yes")
            assert (outcome.code, "--allow-other-ring" in outcome.err) == (REFUSED, True)
        succeed("delete old", "import export.jsonl", "get old")


def test_deleting_new_keys_is_a_risk_if_the_export_records_no_prefix(prod):
    source = rewritten("prod/salvaged.jsonl", "export_start", "export_end")
    succeed("put new 1")
    assert "its prefix" not in succeed(f"rollback {source} --yes").err
    outcome = run(f"rollback {source} --delete-new", typed="default")
    assert (outcome.code, "does not record its prefix" in outcome.err) == (REFUSED, True)
    succeed("get new")
    assert "its prefix" in succeed(f"rollback {source} --delete-new --yes").err
    assert succeed("scan").out == "prod\n"


@pytest.mark.parametrize(
    ("other", "differs"),
    [
        (("shop", "tag", ""), False),
        (("shop", "renewed", "id"), False),
        (("shop", "", "id"), False),
        (("shop", "", ""), False),
        (("shop", "other", ""), True),
        (("shop", "", "other"), True),
        (("staging", "", "id"), True),
    ],
)
def test_rings_differ_only_if_that_is_known(other, differs):
    assert RingIdentity("shop", "tag", "id").differs_from(RingIdentity(*other)) == differs


@pytest.mark.parametrize(
    ("one", "other", "differs"),
    [
        (("a", "b"), ("b", "c"), False),
        (("a",), ("b",), True),
        (("a",), (), True),
        ((), (), False),
        (("a",), None, False),
    ],
)
def test_rings_with_one_secret_differ_if_both_ids_are_known(one, other, differs):
    first, second = (RingIdentity("shop", "tag", "id", origin) for origin in (one, other))
    assert first.differs_from(second) == second.differs_from(first) == differs


@pytest.mark.heavy
def test_an_export_of_an_earlier_release_needs_no_flag(prod):
    """0.9.0 wrote such exports."""

    def previous(line: str) -> str:
        command = [sys.executable, "-m", "dynamo", *line.split()]
        env = releases.environment(releases.code_of(releases.RELEASES["0.9.0"]))
        return subprocess.check_output(command, env=env, text=True, stderr=subprocess.STDOUT)

    previous("export previous.jsonl --yes")
    for line in "import previous.jsonl", "rollback previous.jsonl --prefix p --delete-new --yes":
        succeed("delete prod")
        assert (UNKNOWN in succeed(line).err) == line.startswith("rollback")
        assert succeed("get prod").out == "1\n"
    assert "export_end" in (text := Path("previous.jsonl").read_text())
    assert '"ring"' not in text


@pytest.mark.heavy
def test_a_ring_recognises_its_files_after_its_secret_is_replaced(ring):  # noqa: F811
    ring.create()
    succeed("backup saved --fetch", "export saved.jsonl")
    succeed(*(f"secret {x} ring/cluster.secret" for x in ("install", "use --yes", "retire")))
    for _ in range(2):
        for line in "rollback saved --yes", "rollback saved.jsonl --yes", "export saved.jsonl":
            assert "another ring" not in succeed(line).err
        names = [*ring.processes]
        ring.kill(*names)
        succeed("keys renew ring/cluster.secret ring/admin.key")
        ring.start(*names)
        succeed("health --wait 60s")
