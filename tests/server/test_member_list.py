"""A node and `dynamo doctor` report an edited [[members]] list, but no ordinary ring change."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from dynamo.server.startup import member_list
from tests.backups import seams
from tests.backups.layout import Layout
from tests.backups.ring import BackupSimulatedRing
from tests.backups.seeds import simplify_stores

pytestmark = pytest.mark.thorough

NAMES = ["n1", "n2", "n3"]
LAYOUT = Layout("sqlite", 2, 4)
N4 = f"[[members]]\n{LAYOUT._entry('n4')}"
UNKNOWN_N4 = "lists n4, which no committed change has added to the ring"


@pytest.fixture
def ring(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[BackupSimulatedRing]:
    seams.install(monkeypatch)
    simplify_stores(monkeypatch, "sqlite", str(tmp_path))
    with closing(BackupSimulatedRing(tmp_path / "ring", random.Random(1))) as made:
        LAYOUT.write_founders(made.folder, NAMES)
        for name in NAMES:
            made.add(name)
        made.start(NAMES)
        assert made.settle()
        yield made


def restart(ring: BackupSimulatedRing, names: list[str], old: str = "", new: str = "") -> None:
    """Restart nodes, with the last `old` in their files replaced. "" is the end of the file."""
    ring.stop(names, clean=True)
    for name in names:
        file = ring.machines[name].file
        file.write_text(
            new.join(file.read_text().rsplit(old, 1)) if old else file.read_text() + new
        )
    ring.start(names)
    ring.run(1_000)


def edits(ring: BackupSimulatedRing) -> dict[str, list[str]]:
    reported = {name: node.configured.get("edited_members") for name, node in ring.nodes.items()}
    return {name: texts for name, texts in reported.items() if texts}


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [text for text in caplog.messages if text.startswith("[[members]]")]


def start_joiner(ring: BackupSimulatedRing, name: str) -> None:
    LAYOUT.write_joiner(ring.folder, name, NAMES)
    ring.add(name)
    ring.start([name])
    ring.run(1_000)


def change(ring: BackupSimulatedRing, **staged: object) -> None:
    assert ring.commit([staged])
    assert ring.settle(30_000)


@pytest.mark.parametrize(
    ("added", "name", "edit"),
    [
        (N4, "n1", UNKNOWN_N4),
        ("weight = 2\n", "n1", "gives n3 weight 2 instead of 1"),
        ('zone = "a"\n', "n1", 'gives n3 zone "a" instead of ""'),
        ('zone = "a"\n', "n3", 'gives n3 zone "a" instead of ""'),
    ],
    ids=["name", "weight", "zone", "own zone"],
)
@pytest.mark.parametrize("record", ["kept", "missing", "corrupt"])
def test_an_edit_is_reported_until_it_is_undone(ring, caplog, added, name, edit, record):
    """The record is missing after an upgrade or a restore."""
    file = ring.machines[name].settings.data_dir / member_list.RECORD_FILE
    if record == "missing":
        file.unlink()
    elif record == "corrupt":
        file.write_bytes(b'{"n\xff')
    for text in (added, ""):
        restart(ring, [name], new=text)
        assert edits(ring) == {name: [edit]}
    restart(ring, [name], old=added)
    assert edits(ring) == {}
    assert [edit in text for text in warnings(caplog)] == [True, True]


def test_doctor_groups_the_nodes_and_says_how_to_add_one(ring):
    def findings():
        return [x for x in ring.command("doctor").json["findings"] if x["check"] == "members"]

    assert findings() == []
    restart(ring, NAMES, new=N4)
    (finding,) = findings()
    assert finding["nodes"] == NAMES
    assert UNKNOWN_N4 in finding["what"]
    assert "dynamo cluster join" in finding["fix"]


def test_a_name_is_still_reported_after_the_list_has_made_it_a_member(ring):
    LAYOUT.write_founders(ring.folder, [*NAMES, "n4"])
    ring.add("n4")
    ring.start(["n4"])
    assert ring.run_until(lambda: ring.nodes["n1"].cluster.is_member("n4"), 5_000)
    restart(ring, NAMES)
    assert edits(ring) == {name: [UNKNOWN_N4] for name in NAMES}


def test_an_edit_is_reported_after_a_join_and_a_committed_weight(ring):
    start_joiner(ring, "n5")
    change(ring, verb="join", node="n5")
    change(ring, verb="reweight", node="n3", weight=2)
    restart(ring, ["n1"], new=f"weight = 3\n{N4}")
    assert ring.machines["n1"].settings.members == [], "it now starts from its recorded seeds"
    assert edits(ring) == {"n1": ["gives n3 weight 3 instead of 1", UNKNOWN_N4]}


def assert_no_report(ring: BackupSimulatedRing, caplog: pytest.LogCaptureFixture) -> None:
    """Check after a restart, after one without the records, and after the loss of a disk."""
    names = ring.serving
    restart(ring, names)
    for name in names:
        (ring.machines[name].settings.data_dir / member_list.RECORD_FILE).unlink(missing_ok=True)
    restart(ring, names)
    ring.wipe("n1")
    ring.start(["n1"])
    assert ring.settle()
    assert (edits(ring), warnings(caplog)) == ({}, [])


@pytest.mark.parametrize("is_list_updated", [False, True])
def test_a_join_is_not_reported(ring, caplog, is_list_updated):
    start_joiner(ring, "n4")
    change(ring, verb="join", node="n4")
    restart(ring, NAMES, new=N4 * is_list_updated)
    assert_no_report(ring, caplog)


@pytest.mark.parametrize("is_list_updated", [False, True])
def test_a_committed_weight_is_not_reported(ring, caplog, is_list_updated):
    change(ring, verb="reweight", node="n3", weight=2)
    restart(ring, NAMES, new="weight = 2\n" * is_list_updated)
    assert_no_report(ring, caplog)


@pytest.mark.parametrize("is_list_updated", [False, True])
def test_a_zone_that_is_changed_with_seeds_is_not_reported(ring, caplog, is_list_updated):
    LAYOUT.write_joiner(ring.folder, "n3", ["n1", "n2"])
    restart(ring, ["n3"], old="[tuning]", new='zone = "a"\n[tuning]')
    restart(ring, ["n1", "n2"], new='zone = "a"\n' * is_list_updated)
    assert_no_report(ring, caplog)


def test_a_deleted_entry_can_be_put_back(ring, caplog):
    entry = f"[[members]]\n{LAYOUT._entry('n3')}"
    (ring.machines["n1"].settings.data_dir / member_list.RECORD_FILE).unlink()
    restart(ring, ["n1"], old=entry)
    restart(ring, ["n1"], new=entry)
    assert_no_report(ring, caplog)


def test_a_replacement_is_not_reported(ring, caplog):
    start_joiner(ring, "n4")
    change(ring, verb="replace", node="n3", by="n4")
    ring.discard("n3")
    assert_no_report(ring, caplog)


def test_a_leave_and_the_reuse_of_the_name_are_not_reported(ring, caplog):
    change(ring, verb="leave", node="n3")
    ring.discard("n3")
    assert_no_report(ring, caplog)
    start_joiner(ring, "n3")
    restart(ring, ["n3"], old="[tuning]", new='zone = "a"\n[tuning]')
    change(ring, verb="join", node="n3")
    assert_no_report(ring, caplog)
