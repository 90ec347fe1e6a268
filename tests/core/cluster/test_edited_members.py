"""A node in memory with an edited [[members]] list does not change a running ring's replicas."""

from __future__ import annotations

import pytest

from dynamo.core.cluster.goals import current_owners
from dynamo.core.cluster.ring import Member
from tests.support.rings.manual.sites import SiteManualRing

pytestmark = pytest.mark.thorough

KEYS = [f"k{number}" for number in range(8)]


class EditedManualRing(SiteManualRing):
    def __init__(self, nodes: int = 5, partitions: int = 8) -> None:
        self.edits: dict[str, dict[str, object]] = {}
        super().__init__(nodes, partitions=partitions)
        for key in KEYS:
            self.put("n1", key, key, ms=5)

    def member(self, name: str) -> Member:
        number = int(name[1:])
        member = Member(name, "127.0.0.1", 7000 + number, 8000 + number)
        return member._replace(**self.edits.get(name, {}))

    def edit(self, what: str) -> None:
        """Change the list that nodes read at their next start."""
        if what == "zone":
            self.edits = {name: {"zone": f"z{at // 2}"} for at, name in enumerate(self.names)}
        elif what == "weight":
            self.edits = {"n3": {"weight": 3}}
        count = len(self.names) + {"added": 1, "removed": -1}.get(what, 0)
        self.members = [self.member(f"n{number + 1}") for number in range(count)]

    def restart(self, *names: str, is_empty: bool = False) -> None:
        for name in names:
            self.stores[name].commit()
            self.kill(name)
            if is_empty:
                self.wipe(name)
        for name in names:
            self.start(name)
        self.run(300)

    def tables(self) -> set[tuple[frozenset[str], ...]]:
        """Return the different tables that nodes have, as replica sets."""
        for node in self.nodes.values():
            node.cluster.check()
        return {tuple(map(frozenset, current_owners(x.cluster))) for x in self.nodes.values()}


@pytest.mark.parametrize("what", ["zone", "weight", "added", "removed"])
def test_an_empty_node_takes_the_replicas_of_the_ring(what):
    manual_ring = EditedManualRing()
    before = manual_ring.tables()
    manual_ring.edit(what)
    manual_ring.restart("n1", is_empty=True)
    assert manual_ring.tables() == before
    assert [manual_ring.read("n1", key) for key in KEYS] == [[key] for key in KEYS]


def test_a_new_node_that_lists_itself_as_an_initial_member_gets_no_replicas():
    manual_ring = EditedManualRing()
    before = manual_ring.tables()
    manual_ring.edit("added")
    manual_ring.launch("n6")
    assert manual_ring.tables() == before


def test_the_same_replicas_in_another_order_do_not_confirm_the_rest_of_an_edited_table():
    manual_ring = EditedManualRing(6, partitions=32)
    before = manual_ring.tables()
    manual_ring.edit("zone")
    manual_ring.restart("n2")
    manual_ring.restart("n1", is_empty=True)
    assert manual_ring.tables() == before


def test_a_restart_without_an_edit_keeps_the_ring_version():
    manual_ring = EditedManualRing()
    manual_ring.restart("n1")
    assert {node.cluster.table.version for node in manual_ring.nodes.values()} == {1}
