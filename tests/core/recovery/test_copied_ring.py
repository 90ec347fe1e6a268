"""Copies of a ring's nodes that serve for a while leave the original ring as it was."""

from __future__ import annotations

from random import Random

import pytest

from dynamo.core.base import messages as m
from dynamo.core.cluster.items import EPOCH_BITS, GROWN
from dynamo.core.node import Node
from dynamo.core.recovery.duplicates import ADDRESS_REPORT
from tests.support.rings.manual.base import CLUSTER
from tests.support.rings.manual.duplicates import DuplicatesManualRing


class CopiedManualRing(DuplicatesManualRing):
    """Nodes with persistent disks, whose copies are named "copy of n1" and so on."""

    def __init__(self, nodes: int, **config) -> None:
        super().__init__(nodes, **config)
        self.lose = self.of_ghosts
        self.put("n1", "v", w=self.config.n)
        self.run(300)

    def start(self, handle: str) -> Node:
        self.stores[handle].durability = "fsync"
        node = super().start(handle)
        ring = [x for x in self.places if x.startswith("copy") == handle.startswith("copy")]
        node.components.gossip.set_seeds(
            [f"10.0.0.1:{self.places[x]}" for x in ring if x != handle]
        )
        return node

    def copy_all(self) -> list[str]:
        for name in self.names:
            self.clone(name, f"copy of {name}")
            self.stores[f"copy of {name}"].unclean = True  # as after a restore
        return [f"copy of {name}" for name in self.names]

    def start_unnoticed(self, copies: list[str]) -> None:
        """Start the copies, and let them serve before the originals respond to their claims."""
        self.hold = lambda src, dst, message: (src in copies) != (dst in copies)
        for handle in copies:
            self.start(handle)
        self.run(400)
        assert all(self.nodes[handle].cluster.closed is None for handle in copies)
        self.release()

    def replace_disks(self, *names: str, is_moved: bool) -> None:
        for name in names:
            self.kill(name)
            self.wipe(name)
            self.places[name] += 50 * is_moved
        for name in names:
            self.start(name)

    def lost_partitions(self, name: str) -> list[int]:
        return self.nodes[name].components.loss_outcomes.view()["gone"]["arcs"]

    def owned_only_by(self, *names: str) -> list[int]:
        table = self.nodes[names[0]].table
        return [x for x in range(table.partitions) if {*table.owners(x)} == {*names}]


def test_nodes_in_their_first_run_report_no_loss_after_their_copies_have_served():
    ring = CopiedManualRing(2, n=2)
    copies = ring.copy_all()
    ring.start_unnoticed(copies)
    ring.run(300)
    for handle in copies:
        ring.kill(handle)
    ring.run(500)
    for name in ring.names:
        assert ring.lost_partitions(name) == []
        assert not ring.nodes[name].components.inspection.status()["began_empty"]
        assert ring.nodes[name].ready
        assert ring.read(name) == ["v"]


def test_nodes_that_restarted_after_they_were_copied_do_not_yield_to_their_copies():
    ring = CopiedManualRing(2, n=2)
    copies = ring.copy_all()
    for name in ring.names * 2:  # until their boot numbers are above those of the copies
        ring.kill(name)
        ring.start(name)
        ring.run(100)
    ring.start_unnoticed(copies)
    ring.run(300)
    assert [ring.serving(name) for name in ring.names] == [["n1"], ["n2"]]


def test_moved_node_does_not_yield_to_an_outdated_disk_at_its_previous_address():
    ring = CopiedManualRing(3)
    ring.clone("n3", "moved")
    ring.kill("n3")
    ring.start("moved")
    ring.run(300)
    ring.put("n1", "later", key="k2", w=3)
    ring.run(300)
    ring.isolate("moved")
    ring.start("n3")
    ring.run(1_200)
    assert ring.serving("n3") == ["moved", "n3"]
    ring.heal()
    ring.run(300)
    assert ring.serving("n3") == ["moved"]


@pytest.mark.parametrize("is_moved", [False, True])
@pytest.mark.parametrize("names", [("n1",), ("n1", "n2")])
def test_replicas_that_all_lose_their_disks_report_the_loss(names, is_moved):
    ring = CopiedManualRing(3, n=len(names))
    ring.replace_disks(*names, is_moved=is_moved)
    ring.run(600)
    assert ring.lost_partitions("n1") == ring.owned_only_by(*names) != []


@pytest.mark.parametrize("is_moved", [False, True])
def test_lost_disks_are_reported_when_the_node_that_remembers_them_returns(is_moved):
    ring = CopiedManualRing(3, n=2)
    ring.kill("n3")
    ring.replace_disks("n1", "n2", is_moved=is_moved)
    ring.run(300)
    assert ring.lost_partitions("n1") == []
    ring.start("n3")
    ring.run(1_500)
    assert ring.lost_partitions("n1") == ring.owned_only_by("n1", "n2") != []


def test_lost_disks_are_reported_when_one_node_of_the_new_ring_is_restored():
    ring = CopiedManualRing(3, n=2)
    backup = ring.stores["n3"].snapshot()
    ring.replace_disks(*ring.names, is_moved=False)
    ring.run(300)
    ring.kill("n3")
    ring.stores["n3"].restore(backup)
    ring.start("n3")
    ring.run(1_500)
    assert ring.lost_partitions("n1") == ring.owned_only_by("n1", "n2") != []


def test_empty_disk_is_reported_by_a_node_that_rejoins_through_a_seed_from_a_new_address():
    ring = CopiedManualRing(3)
    ring.replace_disks("n3", is_moved=True)
    ring.wipe("n3")
    ring.stores["n3"].durability = "fsync"
    me, seeds = ring.nodes["n3"].cluster.me, ["10.0.0.1:7001"]
    node = Node(ring.config, me, [], CLUSTER, ring.stores["n3"], Random(1), ring.now, seeds)
    ring.nodes["n3"] = node
    # The report of its previous address arrives long before the cluster state.
    ring.lose = lambda src, dst, message: dst == "n3" and not isinstance(message, m.Claim)
    ring.run(200)
    ring.lose = ring.of_ghosts
    ring.run(600)
    assert node.components.inspection.status()["began_empty"]


def test_boot_number_of_a_grown_ring_is_not_taken_for_that_of_a_copy():
    """A later member reports that it knows n1 from before the ring was created again."""
    ring = CopiedManualRing(2, n=2)
    number = GROWN << EPOCH_BITS
    report = m.Claim("n1", ADDRESS_REPORT, 0, 0, number, 1, "10.0.0.1", 6090, 7090)
    ring.flying.append(("n2", "n1", report))
    ring.run(100)
    assert ring.nodes["n1"].components.inspection.status()["began_empty"]
