"""Each procedure of the disaster recovery page is followed on real nodes that hold data."""

from __future__ import annotations

import json
import os
import re
import signal
import sys
from collections.abc import Iterator
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any

import pytest

import dynamo
import dynamo.admin
from dynamo.admin.connection import AdminConnection
from dynamo.admin.progress import wait_until
from dynamo.admin.survey import collect_survey
from dynamo.cli.main import main
from tests.support.pages import DOCS, THREE_HOSTS, commands, script, shell_environment
from tests.support.procedures import Step, Terminal, section, steps
from tests.support.stand_in_hosts import on_loopback

PAGE = DOCS / "operating/disaster-recovery.md"
DISK, NODE, QUORUM = "A disk is lost", "A node is lost", "A quorum is lost"
SITE, FOUNDING_SITE = "A site is lost", "The founding site is lost"
MACHINES, SECRET, ADMIN_KEY = "Every machine is lost", "The secret is lost", "The admin key is lost"
BACKUPS, RESTORE = DOCS / "operating/backup-and-repair.md", "Restore one node"
RESET, RETURN = "Reset a ring", "A removed node or site returns"
FIRST, US = ("n1", "n2", "n3"), ("n4", "n5", "n6")
FIRST_URL = "dynamo://10.0.0.1:7001,10.0.0.2:7001,10.0.0.3:7001"
US_URL = "dynamo://10.0.0.4:7001,10.0.0.5:7001,10.0.0.6:7001?site=us"
START = "3. Start the nodes under systemd"
WAIT_S = 120
RETURNED = 'import json, sys; json.load(sys.stdin)["returned"][sys.argv[1]]'

pytestmark = [pytest.mark.thorough, pytest.mark.net, pytest.mark.timeout(900)]


def address(name: str) -> str:
    return f"10.0.0.{name[1:]}"


class Deployment(Terminal):
    """The manual's ring on `stand_in_hosts`, and the siblings that each key should have."""

    def __init__(self, folder: Path) -> None:
        environment = shell_environment(folder / "bin", None)
        super().__init__(folder, ["bash"], environment | {"DYNAMO_CLUSTER_PARTITIONS": "8"})
        self.expected: dict[str, list[Any]] = {}

    def run(self, command: str, code: int = 0) -> str:
        return super().run(on_loopback(command, self.folder), code)

    def create(self) -> None:
        """Start the ring, and store values, siblings, a TTL, a counter and tombstones."""
        self.deploy()
        self.write({f"key{number}": number for number in range(60)})
        self.write({"key0": None, "key1": None, "key2": "overwritten"})
        with self.client() as kv:
            kv.put("key3", 33, context=None)
            kv.put("expiring", 1, ttl=3600)
            kv.bucket("other").counter("visits").increment(7)
            kv.wait_converged(timeout=WAIT_S)
        self.expected |= {"key3": [3, 33], "expiring": [1]}

    def deploy(self) -> None:
        self.follow(steps(THREE_HOSTS, "2. Configure"))
        self.start_configured()

    def start_configured(self) -> None:
        self.follow(steps(THREE_HOSTS, START))
        self.run("export DYNAMO_KEY=prod/admin.key")
        self.use(FIRST_URL)
        self.call("health", "--wait", f"{WAIT_S}s")

    def add(self, *names: str, options: str = "") -> None:
        """Follow the steps that `config init` prints, up to `cluster join`."""
        hosts = ",".join(map(address, names))
        init = f"dynamo config init --join prod/n1.toml --hosts {hosts} {options}"
        printed = re.findall(r"(?m)^  (.*)", self.run(init).partition("dynamo cluster join")[0])
        self.follow([Step(command, "") for command in printed if command])

    def add_site(self) -> None:
        self.add(*US, options="--site us")
        for name in US:
            self.call("cluster", "join", name, "--site", "us")
        with dynamo.admin.connect(self.url()) as admin:
            admin.replicas(3, site="us")
            admin.apply(wait=WAIT_S)
            assert admin.health(wait=WAIT_S).ok

    def use(self, url: str) -> None:
        self.run(f"export DYNAMO_URL='{url}'")

    def url(self) -> str:
        """Return the URL and the access key that the shell's commands use."""
        url, key = self.run("echo $DYNAMO_URL $DYNAMO_KEY").split()
        return f"{url}{'&' if '?' in url else '?'}key={self.folder / key}"

    def call(self, *words: str) -> None:
        """Run a command that is not on the page in this process, which is cheaper."""
        assert main([*words, "--url", self.url()]) == 0

    def client(self, **options: Any) -> dynamo.Client:
        return dynamo.connect(self.url(), timeout=10, wait=WAIT_S, **options)

    def start(self, *names: str) -> None:
        for name in names:
            self.run(f"ssh root@{address(name)} systemctl start dynamo@{name}")

    def home(self, name: str) -> Path:
        return self.folder / "hosts" / address(name) / "var/lib/dynamo"

    def kill(self, *names: str) -> None:
        for name in names:
            os.kill(int((self.home(name) / name / "pid").read_text()), signal.SIGKILL)
        for name in names:
            self.run(f"flock hosts/{address(name)}/{name}.unit true")  # waits for the exit

    def destroy(self, *names: str) -> None:
        """Kill nodes, and delete their data directories."""
        self.kill(*names)
        self.run(f"rm -r {' '.join(str(self.home(name) / name) for name in names)}")

    def destroy_hosts(self, *names: str) -> None:
        self.kill(*names)
        self.run(f"rm -r {' '.join(f'hosts/{address(name)}' for name in names)}")

    def repeat(self, command: str) -> None:
        """Run a command until it succeeds. Each attempt starts an interpreter, so they are rare."""
        self.run(f"until {command}; do sleep 2; done")

    def await_down(self, *names: str) -> None:
        def are_down() -> bool:
            return {*names} <= {x.name for x in admin.status().nodes if x.state == "down"}

        with dynamo.admin.connect(self.url()) as admin:
            assert wait_until(are_down, WAIT_S, 0.5)

    def await_purge(self) -> None:
        connection = AdminConnection(self.url(), 10)
        with self.client() as kv:
            kv.wait_converged(timeout=WAIT_S)
        assert wait_until(lambda: not collect_survey(connection).tombstones()[0], WAIT_S, 1)

    def await_lag_known_in_us(self) -> None:
        """`dynamo status` shows the bound up to one poll before the other site has learned it."""
        connection = AdminConnection(self.url(), 10)

        def is_known() -> bool:
            replies = collect_survey(connection).replies
            known = {name: reply["lag"]["sites"] for name, reply in replies.items()}
            return all("us" in known.get(name, {}).get("default", ()) for name in US)

        assert wait_until(is_known, WAIT_S, 0.2)

    def write(self, changes: dict[str, Any], **options: Any) -> None:
        """Write the values, and delete the keys whose value is None."""
        with self.client(**options) as kv:
            for key, value in changes.items():
                context = kv.read(key).context
                if value is None:
                    kv.delete(key, context=context)
                else:
                    kv.put(key, value, context=context)
                self.expected[key] = [] if value is None else [value]

    def check_reads(self, **options: Any) -> None:
        with self.client(**options) as kv:
            assert {key: sorted(kv.read(key).siblings) for key in self.expected} == self.expected
            assert kv.bucket("other").counter("visits").value == 7
            assert 0 < kv.ttl("expiring") <= 3600

    def verify(self, *names: str) -> None:
        """Check every key in each node's own store, before reads can repair it, and by reading."""
        with self.client() as kv:
            kv.wait_converged(timeout=WAIT_S)
        self.run("rm -rf check")
        self.call("backup", str(self.folder / "check"))
        assert sorted(path.name for path in (self.folder / "check").iterdir()) == [*names]
        live = {key: siblings for key, siblings in self.expected.items() if siblings}
        for name in names:
            with (self.folder / "rows.jsonl").open("w") as file, redirect_stdout(file):
                assert main(["salvage", str(self.folder / "check" / name)]) == 0
            rows = map(json.loads, (self.folder / "rows.jsonl").read_text().splitlines())
            stored = {x["key"]: sorted(x["siblings"]) for x in rows if x["bucket"] == "default"}
            assert stored == live, name
        self.check_reads(r="all")
        self.write({"key59": f"written after recovery {self.expected['key59']}"}, w="all")

    def retire_returned(self, *names: str) -> None:
        """Follow the procedure for removed nodes. The page shows it for n3."""
        for name in names:
            self.repeat(f"dynamo status --json | {sys.executable} -c '{RETURNED}' {name}")
        *review, stop = steps(PAGE, RETURN)
        self.follow(review)
        self.follow([Step(stop.command.replace("3", name[1:]), stop.output) for name in names])


@pytest.fixture
def ring(tmp_path: Path) -> Iterator[Deployment]:
    deployment = Deployment(tmp_path)
    yield deployment
    deployment.close()


def test_the_page_has_no_procedure_without_a_test() -> None:
    text = PAGE.read_text("utf-8")
    tested = [DISK, NODE, QUORUM, SITE, FOUNDING_SITE, RESET, MACHINES, SECRET, ADMIN_KEY, RETURN]
    headings = re.findall(r"(?m)^## (.*)", text)
    assert headings == tested
    assert len(commands(text)) == len(tested) + 4  # MACHINES and ADMIN_KEY have two, RETURN three


def test_lost_disks_are_rebuilt(ring: Deployment) -> None:
    ring.create()
    ring.destroy("n3")
    ring.write({"key4": None, "key5": "during the outage"})
    ring.check_reads()
    ring.follow(steps(PAGE, DISK))
    assert "empty data directory" in " ".join(ring.run("dynamo status").split())
    ring.verify(*FIRST)

    ring.destroy("n2", "n3")  # a quorum
    ring.start("n2")
    ring.follow(steps(PAGE, DISK))
    ring.verify(*FIRST)


def test_a_lost_node_is_replaced(ring: Deployment) -> None:
    ring.create()
    ring.destroy("n3")
    ring.write({"key4": None, "key5": "during the outage"})
    ring.await_down("n3")
    ring.add("n4")
    ring.follow(steps(PAGE, NODE), {"dynamo health": 5})
    ring.verify("n1", "n2", "n4")

    ring.destroy("n4")  # without a replacement
    ring.await_down("n4")
    ring.run("dynamo cluster remove n4 --yes && dynamo cluster commit --yes --wait")
    ring.verify("n1", "n2")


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
    ring.add("n4", "n5")
    ring.follow(steps(PAGE, QUORUM), {"dynamo health": 5})
    exported = (ring.folder / "rest.jsonl").read_text().splitlines()
    assert len(exported) == sum(map(bool, ring.expected.values())) + 1  # and the counter
    ring.verify("n1", "n4", "n5")

    ring.write({"key4": None})
    ring.start("n3")
    ring.retire_returned("n3")
    ring.expected["only on n2 and n3"] = [1]
    ring.verify("n1", "n4", "n5")


@pytest.mark.slow
def test_a_node_with_a_revoked_key_returns_its_write_but_no_deleted_key(ring: Deployment) -> None:
    ring.create()
    ring.await_purge()  # so that the earlier writes are not among the last ones of n3
    ring.kill("n1", "n2")
    ring.write({"only on n3": 1}, r=1, w=1)
    ring.kill("n3")
    ring.start("n1", "n2")
    ring.await_down("n3")
    ring.add("n4")
    ring.follow(steps(PAGE, NODE), {"dynamo health": 5})
    ring.use(FIRST_URL.replace("10.0.0.3", "10.0.0.4"))
    ring.run("dynamo keys revoke n3")
    ring.write({"key4": None})
    ring.await_purge()
    ring.start("n3")
    assert "dynamo keys new n3 --allow node" in ring.run("dynamo quarantine", 4)
    ring.run("dynamo health")

    ring.follow(steps(PAGE, RETURN, 2))
    salvaged = map(json.loads, (ring.folder / "left.jsonl").read_text().splitlines())
    assert {"only on n3", "key4"} <= {line.get("key") for line in salvaged}

    ring.follow(steps(PAGE, RETURN, 1))
    ring.retire_returned("n3")
    ring.verify("n1", "n2", "n4")


@pytest.mark.slow
def test_a_restored_node_ends_healthy_without_a_key_that_was_purged(ring: Deployment) -> None:
    ring.create()
    ring.run("dynamo backup saved --fetch")
    ring.write({"key4": None})
    ring.await_purge()
    for block in script(section(BACKUPS, RESTORE)):
        ring.run(block.text)
    kept = (ring.folder / "kept-n2.jsonl").read_text().splitlines()
    assert [json.loads(line)["key"] for line in kept] == ["key4"]
    ring.verify(*FIRST)


def test_lost_sites_are_rebuilt(ring: Deployment) -> None:
    ring.create()
    ring.add_site()
    ring.destroy(*US)
    ring.write({"key4": None, "key5": "during the outage"})
    ring.start(*US)
    ring.use(US_URL)
    ring.call("health", "--wait", f"{WAIT_S}s")
    ring.verify(*FIRST, *US)

    ring.destroy_hosts(*FIRST)
    ring.write({"key6": None, "key7": "during the outage"})
    ring.kill(*US)  # so that the founders could create an empty ring
    ring.follow([*steps(PAGE, FOUNDING_SITE), *steps(THREE_HOSTS, START)])
    errors = dynamo.OperationError, dynamo.AccessDenied, ConnectionError
    url = f"{on_loopback(FIRST_URL, ring.folder)}?key={ring.folder}/prod/admin.key"
    with pytest.raises(errors), dynamo.connect(url, timeout=3) as kv:
        kv.get("key7")
    ring.start(*US)
    ring.follow([Step("dynamo health --wait 60s", "HEALTHY: all 6 nodes are up")])
    ring.use(FIRST_URL)
    ring.verify(*FIRST, *US)


def test_a_lost_site_is_removed_and_restores_its_writes_when_it_returns(ring: Deployment) -> None:
    ring.create()
    ring.add_site()
    ring.await_lag_known_in_us()
    ring.kill(*FIRST)
    ring.use(US_URL)
    ring.write({"key4": None, "key5": "during the outage"})
    ring.await_down(*FIRST)
    ring.follow(steps(PAGE, SITE))
    ring.verify(*US)

    ring.kill(*US)  # the removed site returns while cut off, and accepts a write
    ring.start(*FIRST)
    ring.use(FIRST_URL)
    ring.repeat("dynamo get key9")
    ring.write({"only in the removed site": 1})
    ring.start(*US)
    ring.use(US_URL)
    ring.retire_returned(*FIRST)
    ring.verify(*US)


def test_every_machine_is_restored_at_new_addresses(ring: Deployment) -> None:
    ring.create()
    ring.run("dynamo backup saved --fetch")
    backed_up = ring.expected | {"after the backup": []}
    ring.write({"key4": None, "after the backup": 1})
    ring.expected = backed_up
    ring.destroy_hosts(*FIRST)
    ring.run("for n in n1 n2 n3; do cp saved/$n/node.toml prod/$n.toml; done")
    ring.run("cp saved/n1/cluster.secret prod")
    ring.run(r"sed -Ei 's/:7([01]01)/:8\1/' prod/*.toml")
    ring.use(FIRST_URL.replace(":7", ":8"))
    ring.follow(steps(PAGE, MACHINES) + steps(PAGE, MACHINES, 1))
    ring.verify(*FIRST)


def test_a_lost_secret_is_copied_from_the_workstation(ring: Deployment) -> None:
    ring.create()
    (ring.home("n1") / "cluster.secret").unlink()
    ring.write({"key4": None, "key5": "without the secret"})
    ring.run("dynamo backup failed --fetch", code=5)
    ring.kill("n1")
    assert "there is no secret file" in ring.run("ssh root@10.0.0.1 systemctl start dynamo@n1", 1)
    ring.follow(steps(PAGE, SECRET))
    ring.verify(*FIRST)


def test_a_lost_admin_key_is_replaced_with_a_spare_or_by_a_new_ring(ring: Deployment) -> None:
    ring.create()
    ring.run("dynamo keys new second --allow admin && mv prod/admin.key lost.key")
    ring.follow(steps(PAGE, ADMIN_KEY))
    ring.verify(*FIRST)

    ring.run("rm second.key ops.key")
    ring.follow(steps(PAGE, ADMIN_KEY, 1))
    old_secret = (ring.home("n1") / "cluster.secret").read_text()
    ring.follow(steps(PAGE, RESET))
    ring.start_configured()
    assert (ring.home("n1") / "cluster.secret").read_text() != old_secret
    ring.run("dynamo import all.jsonl")
    ring.verify(*FIRST)


def test_backups_without_key_files_are_salvaged_into_a_new_ring(ring: Deployment) -> None:
    ring.create()
    ring.run("dynamo backup saved --fetch")
    ring.destroy_hosts(*FIRST)
    ring.run("rm -r prod")
    ring.run(steps(PAGE, ADMIN_KEY, 1)[-1].command.replace("old", "saved"))
    ring.deploy()
    ring.run("dynamo import all.jsonl")
    ring.verify(*FIRST)
