"""The procedures of change-the-ring.md, followed step by step on stand-in hosts."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

import dynamo
from tests.support.gateway import until
from tests.support.pages import DOCS, blocks, commands, shell_environment, three_hosts
from tests.support.procedures import Terminal, section
from tests.support.stand_in_hosts import on_loopback

pytestmark = [pytest.mark.net, pytest.mark.timeout(900), pytest.mark.thorough]

PAGE = DOCS / "operating/change-the-ring.md"
ADD, LEAVE, REPLACE = "Add a node", "Decommission a node", "Replace a running node"
FACTOR, WEIGHT = "Change the replication factor", "Change a node's weight"
ZONES, WIDTH, ADDRESSES = "Change zones", "Limit the scatter width", "Change IP addresses"
WATCH, STUCK, CANCEL = "Watch a change", "A change is stuck", "Cancel a change"
UNJOINED = "Remove a node that has not joined"
VALUES = {f"key{number}": bytes([number]) * 4000 for number in range(250)}
# Ids, times, sizes and counts, but not node names, addresses, N or the number of nodes that are up.
VARYING = re.compile(
    r"c\d+-\w{4}|\b[0-9a-f]{16}\b|\d\d:\d\d:\d\d|(?:less than|about) (?=\d)"
    r"|(?<!all )(?<![\w=.:])(?:\d+m )?\d[\d,]*(?:\.\d)?(?![\d.])(?: ?(?:ms|s|B|KiB|MiB)\b)?"
)
# The page shows these at one moment of a change, so they are repeated until that has come.
MONITORING = ("dynamo tasks", "dynamo transfers", "dynamo status", "dynamo doctor")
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


def for_node(number: int, text: str) -> str:
    """Adapt a step that the page shows for n1, at its old or its new address."""
    return re.sub(r"(\bn|@10\.0\.0\.1?)1\b", rf"\g<1>{number}", text)


class Workstation(Terminal):
    def run(self, command: str, code: int = 0) -> str:
        return super().run(on_loopback(command, self.folder), code)

    def do(self, heading: str, first: int = 1, last: int = 99, node: int = 1) -> None:
        """Follow these steps of a procedure, and compare their output with the page."""
        for number, step in numbered_steps(heading).items():
            if first <= number <= last:
                self._do_step(step, node)

    def _do_step(self, step: str, node: int) -> None:
        (block,) = commands(step)
        command = for_node(node, block.text.strip())
        shown = on_loopback(
            "".join(x.text for x in blocks(step) if x.mark == "output"), self.folder
        )
        if command in MONITORING:
            until(lambda: shows(self.run(f"{command} || true"), shown))
        else:
            printed = self.run(command)
            assert shows(printed, shown), f"the page shows\n{shown}but the output is\n{printed}"

    def client(self) -> dynamo.Client:
        url = self.run("echo $DYNAMO_URL").strip()
        return dynamo.connect(url, key=str(self.folder / "prod/admin.key"), timeout=60)

    def check_values(self) -> None:
        with self.client() as kv:
            assert kv.get_many(VALUES, r="all").found == VALUES

    def start_slow_join(self) -> None:
        """Commit the join of n4, which is too slow to finish until n4 restarts."""
        self.do(ADD, 1, 1)
        self.run(f"cp prod/n4.toml fast.toml; echo '{SLOW_TRANSFERS}' >> prod/n4.toml")
        self.do(ADD, 2, 3)
        self.run("dynamo cluster commit --yes")
        self.run("cp fast.toml prod/n4.toml; dynamo-hosts.sh start prod/n4.toml")


@pytest.fixture
def workstation(tmp_path: Path) -> Iterator[Workstation]:
    environment = shell_environment(tmp_path / "bin", None) | {"DYNAMO_CLUSTER_PARTITIONS": "64"}
    with closing(Workstation(tmp_path, ["bash"], environment)) as terminal:
        for block in three_hosts():
            terminal.run(block.text.strip())
        with terminal.client() as kv:
            kv.put_many(VALUES, w="all").check()
        yield terminal


def test_every_procedure_is_tested_and_linked_from_the_table() -> None:
    text = PAGE.read_text("utf-8")
    headings = [x for x in re.findall("(?m)^## (.*)", text) if commands(section(PAGE, x))]
    followed = ADD, LEAVE, REPLACE, FACTOR, WEIGHT, ZONES, WIDTH, ADDRESSES, WATCH, STUCK, CANCEL
    assert {*headings} == {*followed, UNJOINED}
    for heading in headings:
        assert f"| [{heading}](#" in text.partition("\n## ")[0]


@pytest.mark.heavy
def test_a_node_joins_and_leaves_and_the_settings_of_the_ring_change(workstation) -> None:
    for heading in (ADD, WIDTH, WEIGHT, FACTOR):
        workstation.do(heading)
        workstation.check_values()
    workstation.run("dynamo cluster replicas 3")
    assert "lowered" in workstation.run("dynamo cluster commit --yes --wait")
    workstation.run("dynamo health --wait 60s")
    workstation.run("dynamo cluster reweight n4 1 && dynamo cluster commit --yes --wait")
    workstation.run("dynamo health --wait 60s")
    workstation.do(LEAVE)
    workstation.check_values()


@pytest.mark.slow
def test_a_join_is_cancelled_and_its_name_is_reused_to_replace_a_node(workstation) -> None:
    workstation.start_slow_join()
    workstation.do(WATCH, 1, 2)
    workstation.do(CANCEL)
    assert "not joined" in workstation.run("dynamo status")
    workstation.do(UNJOINED)
    assert "n4" not in workstation.run("dynamo status")
    workstation.check_values()
    workstation.run("rm prod/n4.*")
    workstation.do(REPLACE)
    workstation.check_values()


@pytest.mark.slow
def test_a_stuck_join_finishes_and_the_nodes_get_zones(workstation) -> None:
    workstation.start_slow_join()
    workstation.run("ssh root@10.0.0.4 systemctl stop dynamo@n4")
    workstation.do(STUCK, 1, 1)
    workstation.do(STUCK, 3, 3)
    assert re.search("DONE: n4 joins|No task is running", workstation.run("dynamo tasks --wait"))
    workstation.do(STUCK, 5, 5)

    workstation.do(ZONES, 1, 3)
    workstation.run("dynamo health --without zone=a", code=5)
    workstation.do(ZONES, 4)
    workstation.check_values()


@pytest.mark.slow
def test_the_nodes_move_to_new_addresses_one_at_a_time(workstation) -> None:
    hosts = workstation.folder / "hosts"
    workstation.do(ADDRESSES, 1, 3)
    for number in (1, 2, 3):
        workstation.do(ADDRESSES, 4, 4, node=number)
        (hosts / f"10.0.0.1{number}").symlink_to(f"10.0.0.{number}")
        workstation.do(ADDRESSES, 6, 8, node=number)
    workstation.do(ADDRESSES, 9)
    workstation.check_values()
