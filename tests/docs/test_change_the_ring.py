"""The procedures of change-the-ring.md, followed step by step on stand-in hosts."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

import dynamo
from tests.support.docs.pages import DOCS, blocks, commands, shell_environment, three_hosts
from tests.support.docs.procedures import Terminal, section
from tests.support.hosts.stand_in_hosts import on_loopback
from tests.support.waiting import until

pytestmark = [pytest.mark.net, pytest.mark.timeout(900), pytest.mark.thorough]

PAGE = DOCS / "operating/change-the-ring.md"
ADD, CHANGE, CLEAN_UP = "Add a node", "Stage and commit a change", "Clean up after a node"
ZONES, ADDRESSES = "Change zones", "Change IP addresses"
WATCH, STUCK, CANCEL = "Watch a change", "A change is stuck", "Cancel a change"
# How each row in the table of changes begins, and what its commit prints.
LEAVE, REPLACE, UNJOINED = "Decommission", "Replace a running node", "Remove a node that is"
FACTOR, WEIGHT = "Change the replication factor", "Change a node's [weight]"
WIDTH, NO_WIDTH = "Limit the [scatter width]", "Remove that limit"
SAFE = "ok  No single node failure during the change would break a quorum."
COMMITS = {
    LEAVE: f"Staged  leave n4 ... {SAFE} ... DONE: n4 leaves. 64 partitions in place",
    REPLACE: f"Staged  replace n3 by n4 ... n3 up, replaced ... n4 up, joins ... {SAFE} ..."
    "DONE: n4 takes over from n3, which leaves. 64 partitions in place",
    UNJOINED: "Staged  remove n4 ... No replica moves: membership changes, but partition ownership "
    "does not. ... DONE: n4 is removed. No partition had to move",
    WEIGHT: "Staged  reweight n4 to 2 ... n4 2 up, reweighted ... DONE: n4 gets weight 2.",
    FACTOR: "Staged  replicas default=4 SITE NODES N now → after default 4 3 → 4 ..."
    "DONE: the site default gets replication factor 4.",
    WIDTH: "SITE SCATTER WIDTH MOST PEERS REPLICA SETS default off → 4 3 → 3 4 → 4 ..."
    "DONE: the site default gets scatter width 4.",
    NO_WIDTH: "default 4 → off ... DONE: the site default",
}
RUNNING = "TASK STATE STARTED PARTITIONS DONE CHANGES c1-8bd1 running ... n4 joins with weight 1"
VALUES = {f"key{number}": bytes([number]) * 4000 for number in range(250)}
# Ids, times, sizes and counts, but not node names, addresses, N or the number of nodes that are up.
VARYING = re.compile(
    r"c\d+-\w{4}|\b[0-9a-f]{16}\b|\d\d:\d\d:\d\d|(?:less than|about) (?=\d)"
    r"|(?<!all )(?<![\w=.:])(?:\d+m )?\d[\d,]*(?:\.\d)?(?![\d.])(?: ?(?:ms|s|B|KiB|MiB)\b)?"
)
SLOW_TRANSFERS = "[tuning]\ntransfer_bytes_per_s = 8192\n"


def shows(printed: str, shown: str) -> bool:
    """Whether output contains a page's example, apart from line breaks and `VARYING`."""

    def normalised(text: str) -> str:
        text = re.sub("#+", "#", VARYING.sub("#", " ".join(text.split())))
        return re.sub(r"\( ?#", "(#", text)

    parts = (re.escape(normalised(part)) for part in shown.split("..."))
    return bool(re.search(".*".join(parts), normalised(printed)))


def numbered_steps(heading: str) -> dict[int, str]:
    _, *parts = re.split(r"(?m)^(\d+)\. ", section(PAGE, heading))
    return dict(zip(map(int, parts[::2]), parts[1::2], strict=True))


def healthy(nodes: int) -> str:
    return f"HEALTHY: all {nodes} nodes are up, with no pending hints."


def table_of_changes() -> dict[str, str]:
    """Return the command that stages each change."""
    return dict(re.findall(r"(?m)^\| (.*?) \| `(dynamo .*?)` \|", section(PAGE, CHANGE)))


def lines_of(heading: str) -> list[str]:
    (block,) = commands(section(PAGE, heading))
    return block.text.splitlines()


def for_node(number: int, text: str) -> str:
    """Adapt a step that the page shows for n1, at its old or its new address."""
    return re.sub(r"(\bn|@10\.0\.0\.1?)1\b", rf"\g<1>{number}", text)


class Workstation(Terminal):
    def run(self, command: str, code: int = 0) -> str:
        return super().run(on_loopback(command, self.folder), code)

    def expect(self, command: str, shown: str) -> str:
        printed = self.run(command)
        assert shows(printed, on_loopback(shown, self.folder)), f"no\n{shown}\nin\n{printed}"
        return printed

    def wait_for(self, command: str, shown: str) -> None:
        """Repeat a command whose output is only like this at one moment of a change."""
        until(lambda: shows(self.run(f"{command} || true"), on_loopback(shown, self.folder)))

    def do(self, heading: str, first: int = 1, last: int = 99, node: int = 1) -> str:
        """Follow these steps of a procedure, and compare their output with the page."""
        printed = ""
        for number, step in numbered_steps(heading).items():
            if first <= number <= last:
                (block,) = commands(step)
                shown = "".join(x.text for x in blocks(step) if x.mark == "output")
                printed += self.expect(for_node(node, block.text.strip()), shown)
        return printed

    def add(self) -> None:
        shown = f"Staged  join n4 ... n4 up, joins ... {SAFE} ... DONE: n4 joins ... {healthy(4)}"
        assert shows(self.do(ADD), shown)
        self.check_values()

    def change(self, row: str, nodes: int) -> None:
        """Follow the procedure with a row of its table. The ring then has this many nodes."""
        (stage,) = (x for change, x in table_of_changes().items() if change.startswith(row))
        example, commit, health = (x.text.strip() for x in commands(section(PAGE, CHANGE)))
        if stage == example:
            printed = self.do(CHANGE)
        else:
            printed = "".join(map(self.run, (stage, commit, health)))
        assert shows(printed, f"{COMMITS[row]} ... {healthy(nodes)}"), printed
        self.check_values()

    def clean_up(self, node: int) -> None:
        for block in commands(section(PAGE, CLEAN_UP)):
            printed = self.run(block.text.strip().replace("4", str(node)))
        assert f"The key of n{node} has been revoked." in printed
        self.expect("dynamo health --wait 60s", healthy(3))
        self.check_values()

    def remove_unjoined_node(self) -> None:
        self.wait_for("dynamo status", "n4 10.0.0.4:7001 ... not joined")
        self.do(CLEAN_UP, 1, 1)
        self.wait_for("dynamo status", "n4 10.0.0.4:7001 DOWN, not joined")
        self.change(UNJOINED, nodes=3)
        self.clean_up(4)
        assert "n4" not in self.expect("dynamo status", healthy(3))

    def replace_n3(self) -> None:
        self.do(ADD, 1, 1)
        self.change(REPLACE, nodes=3)
        self.clean_up(3)

    def client(self) -> dynamo.Client:
        url = self.run("echo $DYNAMO_URL").strip()
        return dynamo.connect(url, key=str(self.folder / "prod/admin.key"), timeout=60)

    def check_values(self) -> None:
        with self.client() as kv:
            assert kv.get_many(VALUES, r="all").found == VALUES

    def start_slow_join(self) -> None:
        """Commit the join of n4, which is too slow to finish until n4 restarts."""
        configure, start = commands(section(PAGE, ADD))[0].text.splitlines()
        self.run(configure)
        self.run(f"cp prod/n4.toml fast.toml; echo '{SLOW_TRANSFERS}' >> prod/n4.toml")
        self.run(start)
        self.do(ADD, 2, 2)
        self.run("dynamo cluster commit --yes")
        self.run("cp fast.toml prod/n4.toml; dynamo hosts start prod/n4.toml")


@pytest.fixture
def workstation(tmp_path: Path) -> Iterator[Workstation]:
    environment = shell_environment(tmp_path / "bin", None) | {"DYNAMO_CLUSTER_PARTITIONS": "64"}
    with closing(Workstation(tmp_path, ["bash"], environment)) as terminal:
        for block in three_hosts():
            terminal.run(block.text.strip())
        with terminal.client() as kv:
            kv.put_many(VALUES, w="all").check()
        yield terminal


def test_every_procedure_is_tested_and_linked() -> None:
    text = PAGE.read_text("utf-8")
    headings = [x for x in re.findall("(?m)^## (.*)", text) if commands(section(PAGE, x))]
    assert {*headings} == {ADD, CHANGE, CLEAN_UP, ZONES, ADDRESSES, WATCH, STUCK, CANCEL}
    for heading in {*headings} - {CLEAN_UP}:
        assert f"| [{heading}](#" in text.partition("\n## ")[0]
    assert "(#clean-up-after-a-node)" in numbered_steps(CHANGE)[3]


def test_every_row_in_the_table_of_changes_is_tested() -> None:
    rows = re.findall(r"(?m)^\| (?!change \|)(.*?) \|", section(PAGE, CHANGE))
    assert rows == [*table_of_changes()]
    assert len(rows) == len(COMMITS)
    assert all(any(row.startswith(tested) for row in rows) for tested in COMMITS)


@pytest.mark.heavy
def test_a_node_joins_and_leaves_and_the_settings_of_the_ring_change(workstation) -> None:
    workstation.add()
    workstation.change(WIDTH, nodes=4)
    workstation.expect(
        "dynamo status", "Scatter width 4: up to 3 peers per node, in 4 replica sets"
    )
    workstation.change(WEIGHT, nodes=4)
    workstation.change(FACTOR, nodes=4)
    workstation.expect("dynamo status", "4 nodes, 4 up   N=4 R=3 W=3   ring state: all agree")
    workstation.run("dynamo cluster replicas 3")
    assert "lowered" in workstation.run("dynamo cluster commit --yes --wait")
    workstation.run("dynamo health --wait 60s")
    workstation.run("dynamo cluster reweight n4 1 && dynamo cluster commit --yes --wait")
    workstation.run("dynamo health --wait 60s")
    workstation.change(NO_WIDTH, nodes=4)
    assert "Scatter width" not in workstation.run("dynamo status")
    workstation.change(LEAVE, nodes=3)
    workstation.clean_up(4)


@pytest.mark.heavy
def test_a_node_that_never_joined_is_removed_and_a_running_node_is_replaced(workstation) -> None:
    workstation.do(ADD, 1, 1)
    workstation.remove_unjoined_node()
    workstation.run("rm prod/n4.*")
    workstation.replace_n3()


@pytest.mark.slow
def test_a_join_is_cancelled_and_its_name_is_reused_to_replace_a_node(workstation) -> None:
    workstation.start_slow_join()
    tasks, transfers, _ = lines_of(WATCH)
    workstation.wait_for(tasks, RUNNING)
    workstation.wait_for(
        transfers,
        "ACTION PARTITION FROM → TO PHASE ROWS COPIED ELAPSED ... n4 is receiving 7 KiB/s of at "
        "most 8 KiB/s. 43 partitions of 64 have yet to move (n4 joins with weight 1, c1-8bd1).",
    )
    dry_run, abort = lines_of(CANCEL)
    workstation.expect(
        dry_run,
        "Would abort c1-8bd1: n4 joins with weight 1. The previous ownership is restored: "
        "30 partitions not yet moved stay, 34 will move back.",
    )
    workstation.expect(abort, "DONE: roll back c1-8bd1.")
    workstation.expect("dynamo health --wait 60s", healthy(3))
    workstation.remove_unjoined_node()
    workstation.run("rm prod/n4.*")
    workstation.replace_n3()


@pytest.mark.slow
def test_a_stuck_join_finishes_and_the_nodes_get_zones(workstation) -> None:
    workstation.start_slow_join()
    workstation.run("ssh root@10.0.0.4 systemctl stop dynamo@n4")
    tasks, start = lines_of(STUCK)
    workstation.wait_for(
        tasks, f"{RUNNING} c1-8bd1 waiting n4 is down: 9 partitions waiting for it"
    )
    workstation.run(start)
    assert re.search("DONE: n4 joins|No task is running", workstation.run(lines_of(WATCH)[-1]))
    workstation.expect("dynamo health --wait 60s", healthy(4))

    workstation.do(ZONES, 1, 2)
    workstation.run("dynamo health --without zone=a", code=5)
    assert shows(
        workstation.do(ZONES, 3),
        "Nothing is staged. NODE ZONE STATE ... n1 a up ... n2 a up ... n3 b up ... n4 c up ..."
        "DONE: rebalance partitions. ... Without n1 and n2, all keys stay readable and writable. "
        "BUCKET R W READS FAIL WRITES FAIL (ring default) 2 2 0 % 0 %",
    )
    workstation.check_values()


@pytest.mark.slow
def test_the_nodes_move_to_new_addresses_one_at_a_time(workstation) -> None:
    hosts = workstation.folder / "hosts"
    workstation.do(ADDRESSES, 1, 1)
    for number in (1, 2, 3):
        workstation.do(ADDRESSES, 2, 2, node=number)
        (hosts / f"10.0.0.1{number}").symlink_to(f"10.0.0.{number}")
        assert healthy(3) in workstation.do(ADDRESSES, 3, node=number)
    workstation.run("export DYNAMO_URL=dynamo://10.0.0.11:7001,10.0.0.12:7001,10.0.0.13:7001")
    workstation.wait_for(
        "dynamo status", "n1 10.0.0.11:7001 up ... n2 10.0.0.12:7001 up ... n3 10.0.0.13:7001 up"
    )
    workstation.wait_for("dynamo doctor", "No problems found.")
    workstation.check_values()
