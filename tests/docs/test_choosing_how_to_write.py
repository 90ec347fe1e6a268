"""The table "Choosing how to write" in concepts.md, and the recipe for reports."""

from __future__ import annotations

import random
import re
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

import dynamo
import dynamo.sim
from dynamo.merge import greatest, union
from dynamo.testing import FakeClient, check_merge
from tests.support.docs.pages import DOCS, blocks

pytestmark = pytest.mark.thorough

SEEDS = range(8)
LOW, HIGH = 3, 9  # the numbers that the two clients write


def load_recipe() -> dict[str, Any]:
    page = (DOCS / "developing/merge-functions.md").read_text("utf-8")
    (text,) = (block.text for block in blocks(page) if "def record(" in block.text)
    names: dict[str, Any] = {}
    exec(text, names)
    return names


def load_table() -> dict[str, list[str]]:
    """Return the two outcome cells of each row, by the text of its "use" cell."""
    page = (DOCS / "getting-started/concepts.md").read_text("utf-8")
    section = re.sub(r"\[(.*?)\]\(.*?\)", r"\1", page.partition("## Choosing how to write")[2])
    header, *rows = (row.split(" | ") for row in re.findall(r"(?m)^\| (.*) \|$", section))
    assert header[2:] == [*COLUMNS]
    table = {use: cells for _, use, *cells in rows}
    assert len(table) == len(rows)
    return table


class Put:
    """One way to write a number. Subclasses change what differs."""

    merge: Any = None
    conflicts = "siblings"

    def view(self, kv: Any) -> Any:
        return kv.bucket("default", merge=self.merge)

    def write(self, kv: Any, number: int) -> None:
        self.view(kv).put("k", [number])

    def outcome(self, kv: Any) -> str:
        """Describe which numbers a reader gets."""
        entry = self.view(kv).read("k")
        try:
            numbers = sorted(self.view(kv)["k"])
        except dynamo.ConflictError:
            return f"conflict of {sorted(entry.siblings)}"
        return f"merged to {numbers}" if entry.conflict else str(numbers)


class PlainWrites(Put):
    def write(self, kv: Any, number: int) -> None:
        view = self.view(kv).with_options(plain_writes=True)
        view.get("k")
        view.put("k", [number])


class LastWriteWins(Put):
    conflicts = "newest"


class Modify(Put):
    def write(self, kv: Any, number: int) -> None:
        self.view(kv).modify("k", lambda numbers: [*numbers, number], [])


class ModifyWithUnion(Modify):
    merge = staticmethod(union)


class PutWithMax(Put):
    merge = max


class Reports(Put):
    def write(self, kv: Any, number: int) -> None:
        RECIPE["record"](RECIPE["devices_of"](kv, "ada"), "k", {"sequence": number})

    def outcome(self, kv: Any) -> str:
        return str([RECIPE["devices_of"](kv, "ada")["k"]["sequence"]])


class Crdt(Put):
    def write(self, kv: Any, number: int) -> None:
        kv.set("k").add(number)

    def outcome(self, kv: Any) -> str:
        return str(sorted(kv.set("k").value))


def write_simultaneously(ring: dynamo.sim.Ring, method: Put, numbers: list[int]) -> None:
    ring.run(*(partial(method.write, number=number) for number in numbers))


def write_on_both_sides(ring: dynamo.sim.Ring, method: Put, numbers: list[int]) -> None:
    ring.partition({"n1"}, {"n2", "n3"})
    sides = ["n1", "n2"] if ring.seed % 4 < 2 else ["n2", "n1"]
    for via, number in zip(sides, numbers, strict=True):
        method.write(ring.client(via=via, always_available=True, timeout=5), number)
        ring.advance(1)
    ring.heal()


Scenario = Callable[[dynamo.sim.Ring, Put, list[int]], None]
COLUMNS: dict[str, Scenario] = {
    "two simultaneous changes": write_simultaneously,
    "changes on both sides of a network partition": write_on_both_sides,
}
METHODS = {
    "`put`": Put(),
    "`put`, with `plain_writes=True`": PlainWrites(),
    "`put`, with last write wins": LastWriteWins(),
    "`modify`": Modify(),
    "`modify`, with the merge function `union`": ModifyWithUnion(),
    "`modify`, with your own merge function": Reports(),
    "a CRDT": Crdt(),
}
# The outcomes that a cell's text allows. Each must also occur with some seed.
OUTCOMES = {
    "either one wins": {"[3]", "[9]"},
    "the highest wins": {"[9]"},
    "both apply": {"[3, 9]"},
    "siblings, which you resolve": {"conflict of [[3], [9]]"},
    "siblings, which are merged": {"merged to [3, 9]"},
}
RECIPE, TABLE = load_recipe(), load_table()


def outcomes(method: Put, scenario: Scenario) -> set[str]:
    observed = set()
    for seed in SEEDS:
        with dynamo.sim.Ring(nodes=3, seed=seed, partitions=4) as ring:
            ring.client().set_properties(conflicts=method.conflicts)
            scenario(ring, method, [LOW, HIGH] if seed % 2 else [HIGH, LOW])
            ring.wait_converged()
            observed.add(method.outcome(ring.client()))
    return observed


def test_every_row_of_the_table_is_tested() -> None:
    assert [*TABLE] == [*METHODS]


@pytest.mark.parametrize("column", COLUMNS, ids=lambda column: COLUMNS[column].__name__)
@pytest.mark.parametrize("use", METHODS, ids=lambda use: type(METHODS[use]).__name__)
def test_a_cell_of_the_table_names_the_outcomes(use: str, column: str) -> None:
    cell = TABLE[use][[*COLUMNS].index(column)]
    assert outcomes(METHODS[use], COLUMNS[column]) == OUTCOMES[cell]


def test_a_merge_function_does_not_combine_simultaneous_puts() -> None:
    assert outcomes(PutWithMax(), write_simultaneously) == OUTCOMES["either one wins"]


@pytest.mark.parametrize("merge", [max, greatest(len)], ids=["max", "greatest"])
def test_the_recipe_cannot_use_a_function_that_is_known_to_discard(merge: Any) -> None:
    method = Modify()
    method.merge = merge
    with (
        dynamo.sim.Ring(nodes=3, partitions=4) as ring,
        pytest.raises((dynamo.QuorumUnavailable, dynamo.QuorumTimeout)),
    ):
        write_on_both_sides(ring, method, [LOW, HIGH])


def test_the_merge_function_of_the_recipe_converges() -> None:
    check_merge(RECIPE["latest"], *({"sequence": number} for number in range(3)))


def test_the_recipe_accepts_a_boot_time_and_counter_as_the_number() -> None:
    devices = RECIPE["devices_of"](FakeClient(), "ada")
    for sequence in [100, 7], [200, 1], [100, 8]:
        RECIPE["record"](devices, "lamp", {"sequence": sequence})
    assert devices["lamp"] == {"sequence": [200, 1]}


@pytest.mark.parametrize("seed", range(5))
def test_the_recipe_keeps_the_latest_of_shuffled_and_repeated_reports(seed: int) -> None:
    """Each seed isolates another of five nodes, so that the small side sometimes has no replica."""
    rng = random.Random(seed)
    reports = [(name, {"sequence": n}) for name in ("door", "lamp", "oven") for n in range(6)]
    arrivals = rng.sample(reports, len(reports)) + rng.sample(reports, 6)
    with dynamo.sim.Ring(nodes=5, seed=seed, partitions=8) as ring:
        isolated, other = ring.nodes[seed], ring.nodes[seed - 1]
        sides = [
            RECIPE["devices_of"](ring.client(via=via, always_available=True, timeout=5), "ada")
            for via in (isolated, other)
        ]

        def record(devices: Any, share: list[Any], _: Any) -> None:
            for name, report in share:
                RECIPE["record"](devices, name, report)

        def deliver(batch: list[Any]) -> None:
            ring.run(*(partial(record, sides[side], batch[side::2]) for side in (0, 1)))

        deliver(arrivals[:4])
        ring.partition({isolated}, set(ring.nodes) - {isolated})
        deliver(arrivals[4:-2])
        ring.heal()
        deliver(arrivals[-2:])
        ring.wait_converged()

        devices, expected = RECIPE["devices_of"](ring.client(), "ada"), dict(reports)
        assert any(entry.conflict for entry in devices.range())
        for entries in devices.range(), devices.scan():
            assert {entry.key: entry.value for entry in entries} == expected
        assert devices.get_many(expected).found == expected
