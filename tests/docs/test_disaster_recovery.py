"""Each procedure of the disaster recovery page is followed on real nodes that hold data."""

from __future__ import annotations

import json
import re

import pytest

import dynamo
import dynamo.admin
from tests.support.docs.recovery_steps import Reader, is_shown, procedures, quoted
from tests.support.hosts.deployment import (
    AT_SAME_ADDRESSES,
    BEFORE,
    FIRST,
    FIRST_URL,
    MACHINES,
    NODE,
    REPLACE,
    RETURN,
    REVOKED,
    US,
    WITHOUT_KEYS,
    Deployment,
    in_place,
    lose_every_machine,
)
from tests.support.hosts.deployment import ring as ring
from tests.support.hosts.stand_in_hosts import on_loopback

QUORUM, SITE = "A quorum is lost", "A site is lost"
REPLACE_QUORUM = "Replace a lost quorum"
SECRET, ADMIN_KEY = "The secret is lost", "The admin key is lost"
SALVAGE, MOVE, RESET = "Salvage a data directory", "Move the data to a new ring", "Reset a ring"
STAGE, NO_REPLACEMENT = "dynamo cluster replace n3 n4", ["If you have a replacement"]
CHANGED = ("n2", "n3", "n4")  # the members after `replace_first_node`
US_URL = "dynamo://10.0.0.4:7001,10.0.0.5:7001,10.0.0.6:7001?site=us"

pytestmark = [pytest.mark.net, pytest.mark.timeout(900), pytest.mark.thorough]


def test_the_page_has_no_procedure_without_a_test() -> None:
    assert [*procedures()] == [
        *(BEFORE, NODE, REPLACE, QUORUM, REPLACE_QUORUM, SITE, MACHINES, WITHOUT_KEYS),
        *(SECRET, ADMIN_KEY, RETURN, REVOKED, SALVAGE, MOVE, RESET),
    ]


def test_only_measurements_may_differ_from_the_shown_output() -> None:
    assert is_shown("n3  DOWN 11 s ...\nhas 60 keys.", "n3 DOWN 9.5 s - -\nIt has 1 key.")
    assert is_shown("older than 12 s; ...", "older than 9,632 ms; writes may be waiting")
    assert not is_shown("n3  DOWN 11 s", "n2  DOWN 11 s")
    assert not is_shown("all 3 nodes are up", "all 2 nodes are up")


@pytest.mark.heavy
def test_lost_disks_and_machines_are_rebuilt(ring: Deployment) -> None:
    ring.create()
    ring.destroy("n3")
    ring.write({"key4": None, "key5": "during the outage"})
    ring.check_reads()
    Reader(ring, changes=in_place()).follow(NODE)
    ring.verify(*FIRST)

    ring.destroy("n2", "n3")  # a quorum
    Reader(ring, changes=in_place("n2,n3")).follow(NODE)
    ring.verify(*FIRST)

    ring.destroy_hosts("n3")
    ring.await_down("n3")
    Reader(ring).follow(NODE)
    assert (ring.home("n4") / "n3").is_dir()
    ring.verify(*FIRST)


@pytest.mark.heavy
def test_a_lost_node_is_replaced(ring: Deployment) -> None:
    ring.create()
    ring.destroy("n3")
    ring.run("rm prod/n3.key")
    ring.write({"key4": None, "key5": "during the outage"})
    ring.await_down("n3")
    printed = Reader(ring).follow(REPLACE)
    assert is_shown("Staged replace n3 by n4 ... n3 DOWN, replaced ... n4 up, joins", printed)
    ring.verify("n1", "n2", "n4")


@pytest.mark.heavy
def test_nodes_of_a_changed_ring_are_rebuilt_and_replaced(ring: Deployment) -> None:
    ring.create()
    ring.replace_first_node()
    ring.destroy_hosts("n4")
    ring.run(
        """sed -i 's/^seeds = .*/seeds = ["10.0.0.1:7101"]/' prod/n4.toml"""
    )  # a former member
    Reader(ring, shift=1, changes=in_place()).follow(NODE)

    ring.destroy_hosts("n4")
    ring.run("rm prod/n1.*")
    ring.await_down("n4")
    printed = Reader(ring, shift=1).follow(REPLACE)
    assert is_shown("Staged replace n4 by n5 ... n4 DOWN, replaced ... n5 up, joins", printed)
    ring.verify("n2", "n3", "n5")


@pytest.mark.heavy
def test_a_lost_node_is_removed_without_a_replacement(ring: Deployment) -> None:
    ring.create()
    ring.destroy("n3")
    ring.await_down("n3")
    changes, answers = {STAGE: quoted("dynamo cluster remove n3")}, {"dynamo cluster remove": "n3"}
    printed = Reader(ring, skip=NO_REPLACEMENT, changes=changes, answers=answers).follow(REPLACE)
    assert is_shown("n3 10.0.0.3:7001 DOWN ... Staged remove n3 ... DONE: n3 is removed.", printed)
    assert "The key of n3 has been revoked." in ring.run(quoted("dynamo keys revoke n3"))
    ring.verify("n1", "n2")


@pytest.mark.heavy
def test_a_lost_quorum_is_replaced_and_a_returning_node_restores_its_writes(
    ring: Deployment,
) -> None:
    ring.create()
    ring.kill("n1")
    ring.write({"only on n2 and n3": 1})
    ring.destroy("n2")
    ring.kill("n3")
    ring.expected["only on n2 and n3"] = []
    ring.start("n1")
    ring.await_down("n2", "n3")
    ring.check_reads(r=1)
    ring.write({"key5": "during the outage"}, r=1, w=1)
    skipped = "Skipped n2 and n3: data stored only on these nodes is missing."
    assert is_shown(skipped, Reader(ring).follow(QUORUM))
    printed = ring.run("dynamo status")
    answers = {"dynamo cluster replace n2": "n2", "dynamo cluster replace n3": "n3"}
    answers["dynamo cluster commit"] = "n2 n3"
    printed += Reader(ring, answers=answers).follow(REPLACE_QUORUM)
    assert is_shown(
        """CRITICAL: n2 and n3 are down ...
        Staged replace n2 by n4, abandoning its replicas replace n3 by n5, abandoning its replicas
        ... LOSS ... partitions have too few replicas left: writes there that only n2, n3 had
        acknowledged are lost ...
        DONE: n4 takes over from n2, which is removed (its replicas abandoned); n5 takes over""",
        printed,
    )
    exported = (ring.folder / "rest.jsonl").read_text().splitlines()
    assert len(exported) == sum(map(bool, ring.expected.values())) + 1  # and the counter
    ring.verify("n1", "n4", "n5")

    ring.write({"key4": None})
    ring.follow_return()
    assert "only on n2 and n3" in (ring.folder / "kept.jsonl").read_text()
    ring.expected["only on n2 and n3"] = [1]
    ring.verify("n1", "n4", "n5")


@pytest.mark.heavy
def test_a_lost_quorum_is_removed_without_replacements(ring: Deployment) -> None:
    ring.create()
    ring.destroy("n2", "n3")
    ring.await_down("n2", "n3")
    remove = quoted("dynamo cluster remove NAME")
    changes = {
        f"dynamo cluster replace {old} {new} --force": remove.replace("NAME", old)
        for old, new in (("n2", "n4"), ("n3", "n5"))
    }
    answers = {"dynamo cluster remove n2": "n2", "dynamo cluster remove n3": "n3"}
    answers["dynamo cluster commit"] = "n2 n3"
    reader = Reader(ring, skip=["If you have new hosts"], changes=changes, answers=answers)
    assert "LOSS" in reader.follow(REPLACE_QUORUM)
    ring.check_reads()


@pytest.mark.slow
def test_a_node_with_a_revoked_key_returns_its_write_but_no_deleted_key(ring: Deployment) -> None:
    ring.create()
    ring.await_purge()  # so that the earlier writes are not among the last ones of n3
    ring.kill("n1", "n2")
    ring.write({"only on n3": 1, "order-17": "paid"}, r=1, w=1)
    ring.kill("n3")
    ring.start("n1", "n2")
    ring.await_down("n3")
    Reader(ring).follow(REPLACE)
    ring.run("dynamo keys revoke n3")
    ring.write({"key4": None})
    ring.await_purge()
    ring.start("n3")
    assert "dynamo keys new n3 --allow node" in ring.run("dynamo quarantine", 4)
    ring.run("dynamo health")

    assert "1 line: 1 written, 0 already present." in Reader(ring).follow(SALVAGE)
    assert ring.run("dynamo get order-17") == "paid\n"
    salvaged = map(json.loads, (ring.folder / "salvaged.jsonl").read_text().splitlines())
    assert {"only on n3", "key4"} <= {line.get("key") for line in salvaged}

    Reader(ring).follow(REVOKED)
    ring.follow_return(first=2)
    ring.expected["order-17"] = ["paid", "paid"]  # it was both imported and restored
    ring.verify("n1", "n2", "n4")


@pytest.mark.heavy
def test_a_deleted_key_is_salvaged_from_each_source(ring: Deployment) -> None:
    def check_import(printed: str) -> None:
        assert "1 line: 1 written, 0 already present." in printed
        assert ring.run("dynamo get order-17") == "paid\n"
        ring.write({"order-17": None})
        ring.run("rm salvaged.jsonl")

    ring.create()
    with ring.client(w="all") as kv:
        kv.put("order-17", "paid")
        kv.bucket("other").put("order-17", "in another bucket")
    ring.run("dynamo backup saved --fetch")
    Reader(ring).follow(SALVAGE, last=1)
    ring.write({"order-17": None})
    check_import(Reader(ring).follow(SALVAGE, first=2))

    on_host = quoted("ssh root@10.0.0.3 /opt/dynamo/bin/dynamo salvage")
    ring.run(on_host)
    assert '"key":"order-17"' in (ring.folder / "salvaged.jsonl").read_text()
    ring.start("n3")
    Reader(ring, changes={"old/n3": "saved"}).follow(SALVAGE, 2, 2)
    assert '"key":"order-17"' in (ring.folder / "salvaged.jsonl").read_text()
    ring.verify(*FIRST)


def check_that_the_founders_wait_for_the_other_site(ring: Deployment) -> None:
    errors = dynamo.OperationError, dynamo.AccessDenied, ConnectionError
    url = f"{on_loopback(FIRST_URL, ring.folder)}?key={ring.folder}/prod/admin.key"
    with pytest.raises(errors), dynamo.connect(url, timeout=3) as kv:
        kv.get("key7")
    ring.start(*US)


@pytest.mark.heavy
def test_lost_sites_are_rebuilt(ring: Deployment) -> None:
    ring.create()
    ring.add_site()
    ring.destroy(*US)
    ring.write({"key4": None, "key5": "during the outage"})
    ring.start(*US)
    ring.use(US_URL)
    ring.await_health()
    ring.verify(*FIRST, *US)

    ring.destroy_hosts(*FIRST)
    ring.write({"key6": None, "key7": "during the outage"})
    ring.await_down(*FIRST)
    Reader(ring).follow(SITE)
    before = {
        "start it": lambda: ring.kill(*US),
        "Wait for `HEALTHY`": lambda: check_that_the_founders_wait_for_the_other_site(ring),
    }
    changes = {"--join prod/n1.toml --members n3 --hosts 10.0.0.4": quoted("--join prod/n4.toml")}
    changes["start prod/n3.toml"] = "start prod/n1.toml prod/n2.toml prod/n3.toml"
    Reader(ring, before=before, changes=changes).follow(NODE)
    ring.use(FIRST_URL)
    ring.verify(*FIRST, *US)


@pytest.mark.slow
def test_the_first_site_creates_no_ring_after_losing_its_disks(ring: Deployment) -> None:
    ring.create()
    ring.add_site()
    ring.destroy(*FIRST)
    ring.kill(*US)
    ring.start(*FIRST)
    check_that_the_founders_wait_for_the_other_site(ring)
    ring.await_health()
    ring.verify(*FIRST, *US)


@pytest.mark.heavy
def test_a_lost_site_is_removed_and_restores_its_writes_when_it_returns(ring: Deployment) -> None:
    ring.create()
    ring.add_site()
    ring.await_lag_known_in_us()
    ring.kill(*FIRST)
    ring.use(US_URL)
    ring.write({"key4": None, "key5": "during the outage"})
    ring.await_down(*FIRST)
    Reader(ring).follow(SITE)
    changes = {STAGE: quoted("dynamo cluster remove --site")}
    answers = {"dynamo cluster remove": "default", "dynamo cluster commit": "n1 n2 n3"}
    printed = Reader(ring, skip=NO_REPLACEMENT, changes=changes, answers=answers).follow(REPLACE)
    assert is_shown(
        """default n1 10.0.0.1:7001 DOWN ... n2 10.0.0.2:7001 DOWN ... n3 10.0.0.3:7001 DOWN ...
        Writes that have not reached another site are abandoned.
        us has every write from default older than 17 s; ...
        Staged remove n1, abandoning its replicas remove n2, abandoning its replicas
        remove n3, abandoning its replicas replicas default=0 ...
        LOSS writes that n1, n2, n3 had acknowledged but not sent to another site are lost ...
        DONE: n1 is removed (its replicas abandoned); ... the site default is retired.""",
        printed,
    )
    ring.verify(*US)

    ring.kill(*US)  # the removed site returns while cut off, and accepts a write
    ring.start(*FIRST)
    ring.use(FIRST_URL)
    ring.repeat("dynamo get key9")
    ring.write({"only in the removed site": 1}, w="all")
    ring.kill(*FIRST)
    ring.start(*US)
    ring.use(US_URL)
    ring.await_health()
    ring.follow_return("n1")
    ring.follow_return("n2", has_keys=False)
    ring.follow_return("n3", has_keys=False)
    ring.verify(*US)


@pytest.mark.heavy
def test_every_machine_is_restored(ring: Deployment) -> None:
    ring.create()
    lose_every_machine(ring, *FIRST)
    Reader(ring).follow(MACHINES)
    ring.verify(*FIRST)
    assert ring.run("dynamo hosts restore saved prod", code=8).count("since it was restored") == 3
    ring.verify(*FIRST)


@pytest.mark.heavy
def test_nodes_that_restarted_with_empty_disks_are_restored_once_stopped(ring: Deployment) -> None:
    ring.create()
    ring.run("dynamo backup saved --fetch")
    ring.destroy(*FIRST)
    ring.start("n2", "n3")  # as systemd does
    for name in ("n2", "n3"):
        refusal = ring.run("dynamo hosts restore saved prod", code=8)
        assert not (ring.home("n1") / "n1").exists()
        ring.run(re.search(f"ssh .*@{name} .*", refusal)[0])
    Reader(ring, skip=["have new addresses"], changes=AT_SAME_ADDRESSES).follow(MACHINES)
    assert (ring.home("n2") / "n2.old").is_dir()
    ring.verify(*FIRST)


@pytest.mark.parametrize("name", ["", "n2", "."])
def test_a_reset_deletes_nothing_if_the_node_name_is_wrong(ring: Deployment, name: str) -> None:
    files = [ring.home("n1") / file for file in ("n1.toml", "n1.key", "cluster.secret")]
    ring.home("n1").mkdir(parents=True)
    for file in files:
        file.touch()
    (deletion,) = (step for step in procedures()[RESET] if "rm -rf" in step.text)
    commands = deletion.blocks[0].text.strip().replace("NODE=n1", f"NODE={name}")
    assert "No such file or directory" in ring.run(commands, code=2)
    assert all(file.exists() for file in files)


@pytest.mark.heavy
def test_a_changed_ring_is_restored_at_new_addresses_without_its_files(ring: Deployment) -> None:
    ring.create()
    ring.replace_first_node()
    lose_every_machine(ring, *CHANGED)
    ring.run("rm prod/*.toml prod/cluster.secret")
    ring.run("for n in n2 n3 n4; do cp saved/$n/node.toml prod/$n.toml; done")
    ring.run("cp saved/n2/cluster.secret prod")
    Reader(ring, shift=1).follow(MACHINES)
    ring.verify(*CHANGED)


@pytest.mark.heavy
def test_a_lost_secret_is_copied_from_another_node(ring: Deployment) -> None:
    ring.create()
    (ring.home("n1") / "cluster.secret").unlink()
    ring.write({"key4": None, "key5": "without the secret"})
    ring.run("dynamo backup failed --fetch", code=5)
    ring.kill("n1")
    assert "there is no secret file" in ring.run("ssh root@10.0.0.1 systemctl start dynamo@n1", 1)
    ring.run("rm prod/cluster.secret")
    Reader(ring).follow(SECRET)
    ring.verify(*FIRST)


@pytest.mark.heavy
def test_a_lost_admin_key_is_replaced_with_a_spare_or_by_a_new_ring(ring: Deployment) -> None:
    ring.create()
    ring.run("dynamo keys new second --allow admin && mv prod/admin.key lost.key")
    assert "The key of admin has been revoked." in Reader(ring).follow(ADMIN_KEY)
    listed = "admin revoked ... ops valid admin, write, delete second valid admin"
    assert is_shown(listed, ring.run("dynamo keys list"))
    ring.verify(*FIRST)

    ring.run("rm second.key ops.key")
    old_secret = (ring.home("n1") / "cluster.secret").read_text()

    def salvage_every_member() -> None:
        Reader(ring).follow(SALVAGE, last=1)
        for shift in (-1, -2):
            Reader(ring, shift=shift, changes={"mkdir old": ""}).follow(SALVAGE, last=1)
        Reader(ring, changes={"old/n3": "old"}).follow(SALVAGE, 2, 2)

    def reset() -> None:
        Reader(ring, others=2, before={"[Deploy the ring]": ring.deploy}).follow(RESET)

    before = {"save all keys": salvage_every_member, "reset this one": reset}
    printed = Reader(ring, before=before).follow(MOVE)
    assert "60 lines: 60 written, 0 already present." in printed
    assert (ring.home("n1") / "cluster.secret").read_text() != old_secret
    ring.verify(*FIRST)


@pytest.mark.heavy
def test_a_backup_alone_restores_the_data_and_bucket_properties(ring: Deployment) -> None:
    ring.create()
    ring.call("bucket", "set", "prices", "--w", "3")
    lose_every_machine(ring, *FIRST)
    ring.run("rm -r prod")
    Reader(ring).follow(WITHOUT_KEYS)
    Reader(ring, changes={"saved prod": "saved new"}).follow(MACHINES, first=2)
    ring.verify(*FIRST)
    ring.run("dynamo keys new shop --allow write:carts --out new/shop.key")
    ring.run("DYNAMO_KEY=new/shop.key dynamo put 7 tea --bucket carts")
    with ring.client() as kv:
        assert kv.bucket("prices").properties().w == 3
