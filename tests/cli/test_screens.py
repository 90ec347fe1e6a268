"""Table layout on an 80-column terminal, for 14 nodes with short and long names."""

from __future__ import annotations

from typing import Any

import pytest
from rich.text import Text

from dynamo.cli.common import exits, show
from dynamo.cli.main import main
from dynamo.core.version import VERSION
from tests.support.commands import Out
from tests.support.fakes.admin_ring import AdminFakeRing
from tests.support.fakes.status_replies import hints_reply, tombstones

pytestmark = pytest.mark.thorough


LONG = [f"storage-eu-west-1{letter}" for letter in "abcd"]
NAMES = [*(f"n{number}" for number in range(1, 11)), *LONG]
DAY_MS = 86_400_000


class DegradedFakeRing(AdminFakeRing):
    """A ring with many keys, two nodes down, and hints pending for them."""

    def __init__(self) -> None:
        super().__init__(dict.fromkeys([*NAMES, "n11"], ""), outside=["n11"])
        for name in ("n10", LONG[1]):
            self.nodes[name].state = "down"
            for other in ("n3", LONG[0]):
                self.nodes[other].hints[name] = 120_400

    def _status(self, name: str) -> dict[str, Any]:
        more = {"keys": 1_812_204, "up_ms": 10 * DAY_MS, "version": VERSION, "build": "aa"}
        return super()._status(name) | more

    def _metrics(self, name: str) -> dict[str, Any]:
        return {"metrics": []}

    def _hints(self, name: str) -> dict[str, Any]:
        hints = self.nodes[name].hints.items()
        entries = [
            {"home": hint_target, "count": count, "bytes": 400 * count, "oldest_wall_ms": 0}
            for hint_target, count in hints
        ]
        return hints_reply(name, *entries)

    def _repair(self, name: str) -> dict[str, Any]:
        scrub = {"rows": 1_204_332, "ago_ms": DAY_MS, "found": 3, "hurried": False}
        report = {"paused": False, "pairs": [["n1", 0, 0, 1204, 0]], "lost": [], "scrub": scrub}
        return report | {
            "oldest_ms": DAY_MS,
            "pulled": 1_204_332,
            "pushed": 99_120,
            "bytes": 1 << 26,
        }


@pytest.fixture(autouse=True)
def ring(monkeypatch: pytest.MonkeyPatch) -> DegradedFakeRing:
    ring = DegradedFakeRing()
    monkeypatch.setattr("dynamo.admin.transport.AdminTransport", lambda key=None: ring)
    monkeypatch.setenv("DYNAMO_URL", "dynamo://127.0.0.1:7001")
    monkeypatch.setenv("COLUMNS", "80")
    return ring


def screen(capsys: Out, command: str, code: int = exits.OK) -> list[str]:
    capsys.readouterr()
    assert main(command.split()) == code
    lines = capsys.readouterr().out.splitlines()
    assert max(map(len, lines)) <= 80
    assert not any("…" in line for line in lines)
    return lines


def rows(lines: list[str]) -> list[list[str]]:
    """Return the words of each line that starts with a node name."""
    return [line.split() for line in lines if line.partition(" ")[0] in (*NAMES, "n11")]


def test_status_does_not_truncate_names_addresses_or_hints(capsys):
    lines = screen(capsys, "status")
    cells = rows(lines)
    assert [row[0] for row in cells] == [*NAMES, "n11"]
    assert [row[1] for row in cells] == [f"127.0.0.1:{7001 + at}" for at in range(15)]
    assert cells[2][2:] == ["up", "1,812,204", "120,400", "→", "n10,"]
    assert f"120,400 → {LONG[1]}" in " ".join(" ".join(lines).split())


def test_status_shows_the_free_disk_space_of_the_nodes_that_report_it(ring, monkeypatch, capsys):
    assert "FREE" not in " ".join(screen(capsys, "status"))
    disk = {"size_bytes": 200 << 30, "free_bytes": 120 << 30, "room_bytes": 100 << 30}
    reports = {
        "n1": {"disk": disk | {"growth": None, "compaction_error": "", "lost_log": None}},
        "n2": {"disk": None},
    }
    status = ring._status
    monkeypatch.setattr(ring, "_status", lambda name: status(name) | reports.get(name, {}))
    monkeypatch.setattr(ring.nodes["n3"], "hints", {})
    monkeypatch.setattr(ring.nodes[LONG[0]], "hints", {})
    cells = rows(screen(capsys, "status"))
    assert cells[0][-3:] == ["120", "GiB", "–"]
    assert cells[1][-2:] == cells[2][-2:] == ["–", "–"]


def test_status_says_when_key_counts_include_tombstones(ring, monkeypatch, capsys):
    note = "KEYS includes deleted keys whose tombstones have not been purged yet."
    assert note not in screen(capsys, "status")
    deleted, status = tombstones(keys=5, since_wall_ms=1), ring._status
    monkeypatch.setattr(ring, "_status", lambda name: status(name) | {"deleted": deleted})
    assert note in screen(capsys, "status")


def test_repair_status_does_not_wrap_numbers(capsys):
    cells = rows(screen(capsys, "repair status"))
    assert [row[0] for row in cells] == NAMES
    assert cells[0] == ["n1", "on", "1d", "0h", "ago", "1,204", "1,204,332", "(66", "%)", "3"]


@pytest.mark.parametrize("command", ["gossip", "cluster plan"])
def test_nodes_are_listed_in_natural_order(capsys, command):
    main(["cluster", "join", "n11"])
    order = [row[0] for row in rows(screen(capsys, command))]
    assert [name for name in order if name != "n11"] == NAMES


def test_disagreeing_groups_are_listed_in_natural_order(ring, capsys):
    for name in ("n10", "n2", "n9"):
        ring.nodes[name].hash = "other"
        ring.nodes[name].state = "up"
    output = " ".join(" ".join(screen(capsys, "status")).split())
    assert (
        f"not all agree (n1 n3 n4 n5 n6 n7 n8 {LONG[0]} {LONG[2]} {LONG[3]} | n2 n9 n10)" in output
    )


def test_ring_and_hints_do_not_truncate_names(capsys):
    for command in ("ring", "hints"):
        words = " ".join(screen(capsys, command)).split()
        assert {"n10", LONG[1]} <= {*words}


def test_narrow_table_drops_optional_columns_before_splitting_words(monkeypatch):
    def drawn(columns: int) -> str:
        monkeypatch.setenv("COLUMNS", str(columns))
        table = show.table(["NODE", ">KEYS", "HOLDS"], [["n1", "1,000", "a b, c d"]], ["KEYS"])
        return "\n".join(line.rstrip() for line in lines_of(table))

    assert drawn(40) == "NODE   KEYS  HOLDS\nn1    1,000  a b, c d"
    assert drawn(18) == "NODE   KEYS  HOLDS\nn1    1,000  a b,\n             c d"
    assert drawn(15) == "NODE  HOLDS\nn1    a b, c d"


def lines_of(table: object) -> list[str]:
    out = show.console()
    with out.capture() as captured:
        out.print(table)
    return captured.get().splitlines()


def test_styled_list_wraps_between_items(monkeypatch):
    monkeypatch.setenv("COLUMNS", "6")
    cell = Text("n1 a, ").append("n2 b", "bold")
    lines = lines_of(show.table(["X"], [[cell]]))
    assert [line.rstrip() for line in lines] == ["X", "n1 a,", "n2 b"]
