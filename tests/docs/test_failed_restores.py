"""The rows of "If the restore fails" are followed on real nodes that hold data."""

from __future__ import annotations

import re

import pytest

from tests.support.docs.recovery_steps import Reader, quoted
from tests.support.hosts.deployment import (
    AT_SAME_ADDRESSES,
    FIRST,
    MACHINES,
    NODE,
    Deployment,
    address,
    in_place,
    lose_every_machine,
)
from tests.support.hosts.deployment import ring as ring

pytestmark = [pytest.mark.net, pytest.mark.timeout(900), pytest.mark.slow]

RESTORE = "dynamo hosts restore saved prod"


def test_a_node_that_is_still_running(ring: Deployment) -> None:
    ring.create()
    ring.run("dynamo backup saved --fetch")
    Reader(ring).follow(MACHINES, last=1)
    assert "is running at 10.0.0.1:7001" in ring.run(RESTORE, code=1)
    ring.kill(*FIRST)
    Reader(ring).follow(MACHINES, first=2)
    ring.verify(*FIRST)


def test_a_restore_with_the_secret_of_another_ring(ring: Deployment) -> None:
    ring.create()
    lose_every_machine(ring, *FIRST)
    ring.run("dynamo keys init other && cp other/cluster.secret prod")
    assert "now belongs to a separate ring" in ring.run(RESTORE)

    ring.run("cp saved/n1/cluster.secret prod")
    assert "10.0.0.1 has the files of another ring" in ring.run(RESTORE, code=8)
    for name in FIRST:
        clear = f"systemctl stop dynamo@{name}; mkdir old; mv /var/lib/dynamo/* old"
        ring.run(f"ssh root@{address(name)} '{clear}'")
    Reader(ring, changes=AT_SAME_ADDRESSES).follow(MACHINES, first=2)
    ring.verify(*FIRST)


def test_a_corrupt_backup(ring: Deployment) -> None:
    ring.create()
    lose_every_machine(ring, *FIRST)
    table = max((ring.folder / "saved/n2").rglob("*.sst"), key=lambda file: file.stat().st_size)
    table.write_bytes(bytes(64) + table.read_bytes()[64:])
    Reader(ring).follow(MACHINES, last=1)
    assert "nothing was restored" in ring.run(RESTORE, code=8)
    assert "no node was started" in ring.run(f"{RESTORE} --skip verify", code=1)
    Reader(ring, changes={RESTORE: f"{RESTORE} --skip verify"}).follow(MACHINES, first=2)
    ring.verify(*FIRST)


def test_a_backup_without_the_part_of_a_member(ring: Deployment) -> None:
    ring.create()
    lose_every_machine(ring, *FIRST)
    ring.run("rm -r saved/n3")
    assert "nothing was restored" in ring.run(RESTORE, code=8)
    ring.run(f"{RESTORE} --skip verify")
    ring.await_down("n3")
    Reader(ring, changes=in_place()).follow(NODE)
    ring.verify(*FIRST)


def test_a_node_key_that_is_newer_than_the_backup(ring: Deployment) -> None:
    ring.create()
    ring.run("dynamo backup saved --fetch")
    ring.run("mv prod/n2.key earlier.key && dynamo keys rotate n2 --out prod/n2.key")
    ring.destroy_hosts(*FIRST)
    Reader(ring).follow(MACHINES, last=1)
    assert "the access key of n2 is not in the backup" in ring.run(RESTORE, code=1)
    ring.run("cp earlier.key prod/n2.key")
    Reader(ring).follow(MACHINES, first=2)
    ring.verify(*FIRST)


def test_a_secret_that_was_rotated_after_the_backup_and_is_lost(ring: Deployment) -> None:
    ring.create()
    ring.run("dynamo keys new shop --allow read && dynamo backup saved --fetch")
    for phase in ("install {} shop.key", "use {} --yes", "retire {} shop.key"):
        ring.run(f"dynamo secret {phase.format('prod/cluster.secret')}")
    ring.destroy_hosts(*FIRST)
    ring.run("cp saved/n1/cluster.secret prod")
    assert "if the ring's secret was rotated" in Reader(ring).follow(MACHINES, last=2)
    ring.run(quoted("dynamo keys renew"))
    for command in re.findall("ssh .*", ring.run(RESTORE, code=8)):
        ring.run(command)
    Reader(ring).follow(MACHINES, first=2)
    ring.verify(*FIRST)
    assert ring.run("DYNAMO_KEY=shop.key dynamo get key9") == "9\n"
