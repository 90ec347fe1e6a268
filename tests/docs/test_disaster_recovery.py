"""Each procedure of the disaster recovery page is followed on real nodes that hold data."""

from __future__ import annotations

import json
import re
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
from tests.support.gateway import until
from tests.support.pages import DOCS, commands
from tests.support.procedures import Step, Terminal, steps

PAGE = DOCS / "operating/disaster-recovery.md"
DISK, NODE, QUORUM = "A disk is lost", "A node is lost", "A quorum is lost"
SITE, FOUNDING_SITE = "A site is lost", "The founding site is lost"
MACHINES, SECRET, ADMIN_KEY = "Every machine is lost", "The secret is lost", "The admin key is lost"
RETURN = "A removed node or site returns"
FIRST, US = ("n1", "n2", "n3"), ("n4", "n5", "n6")
FIRST_URL = "dynamo://127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003"
US_URL = "dynamo://127.0.0.1:7004,127.0.0.1:7005,127.0.0.1:7006?site=us"
WAIT_S = 120
RETURNED = 'import json, sys; json.load(sys.stdin)["returned"][sys.argv[1]]'

pytestmark = [pytest.mark.thorough, pytest.mark.net, pytest.mark.timeout(900)]


class Deployment(Terminal):
    """The manual's local ring, and the siblings that each of its keys should have."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, DYNAMO_CLUSTER_PARTITIONS="8")
        self.expected: dict[str, list[Any]] = {}

    def create(self, secure: bool = False) -> None:
        """Start the ring, and store values, siblings, a TTL, a counter and tombstones."""
        flags = "--client-port 7001 --peer-port 7101" + " --secure" * secure
        self.run(self.with_free_ports(f"dynamo config init ring --nodes 3 {flags}"))
        if secure:
            self.run("export DYNAMO_KEY=ring/admin.key")
        self.use(FIRST_URL)
        self.start(*FIRST)
        self.call("health", "--wait", f"{WAIT_S}s")
        self.write({f"key{number}": number for number in range(60)})
        self.write({"key0": None, "key1": None, "key2": "overwritten"})
        with self.client() as kv:
            kv.put("key3", 33, context=None)
            kv.put("expiring", 1, ttl=3600)
            kv.bucket("other").counter("visits").increment(7)
            kv.wait_converged(timeout=WAIT_S)
        self.expected |= {"key3": [3, 33], "expiring": [1]}

    def add_site(self) -> None:
        self.run("dynamo config init --join ring/n1.toml --site us --nodes 3")
        self.start(*US)
        for name in US:
            self.call("cluster", "join", name, "--site", "us")
        with dynamo.admin.connect(self.url()) as admin:
            admin.replicas(3, site="us")
            admin.apply(wait=WAIT_S)
            assert admin.health(wait=WAIT_S).ok

    def use(self, url: str) -> None:
        self.run(f"export DYNAMO_URL='{self.with_free_ports(url)}'")

    def url(self) -> str:
        """Return the URL and the access key that the shell's commands use."""
        url, *key = self.run("echo $DYNAMO_URL $DYNAMO_KEY").split()
        return f"{url}?key={self.folder / key[0]}" if key else url

    def call(self, *words: str) -> None:
        """Run a command that is not on the page in this process, which is cheaper."""
        assert main([*words, "--url", self.url()]) == 0

    def client(self, **options: Any) -> dynamo.Client:
        return dynamo.connect(self.url(), timeout=10, wait=WAIT_S, **options)

    def start(self, *names: str) -> None:
        """Start nodes, and wait until they listen."""
        for name in names:
            self.run(f": > {name}.ready")
            self.run(f"dynamo node start -c ring/{name}.toml > {name}.ready 2>> ring/{name}.log &")
        until(lambda: all((self.folder / f"{x}.ready").read_text() for x in names), WAIT_S)

    def kill(self, *names: str) -> None:
        pids = " ".join((self.folder / "ring" / x / "pid").read_text().strip() for x in names)
        self.run(f"kill -9 {pids}; wait {pids} || true")

    def destroy(self, *names: str) -> None:
        self.kill(*names)
        self.run(f"rm -r {' '.join(f'ring/{name}' for name in names)}")

    def repeat(self, command: str) -> None:
        """Run a command until it succeeds. Each attempt starts an interpreter, so they are rare."""
        self.run(f"until {command}; do sleep 2; done")

    def await_down(self, *names: str) -> None:
        def are_down() -> bool:
            return {*names} <= {x.name for x in admin.status().nodes if x.state == "down"}

        with dynamo.admin.connect(self.url()) as admin:
            assert wait_until(are_down, WAIT_S, 0.5)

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
        self.follow([Step(stop.command.replace("n3", name), stop.output) for name in names])


@pytest.fixture
def ring(tmp_path: Path) -> Iterator[Deployment]:
    deployment = Deployment(tmp_path)
    yield deployment
    deployment.close()


def test_the_page_has_no_procedure_without_a_test() -> None:
    text = PAGE.read_text("utf-8")
    tested = [DISK, NODE, QUORUM, SITE, FOUNDING_SITE, MACHINES, SECRET, ADMIN_KEY, RETURN]
    headings = re.findall(r"(?m)^## (.*)", text)
    headings.remove("Reset a ring")  # it has no commands; see `tests.system.test_rebuilt_site`
    assert headings == tested
    assert len(commands(text)) == len(tested) + 1  # the admin key has two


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
    ring.follow(steps(PAGE, QUORUM), {"dynamo health": 5})
    exported = (ring.folder / "rest.jsonl").read_text().splitlines()
    assert len(exported) == sum(map(bool, ring.expected.values())) + 1  # and the counter
    ring.verify("n1", "n4", "n5")

    ring.write({"key4": None})
    ring.start("n3")
    ring.retire_returned("n3")
    ring.expected["only on n2 and n3"] = [1]
    ring.verify("n1", "n4", "n5")


def test_lost_sites_are_rebuilt(ring: Deployment) -> None:
    ring.create()
    ring.add_site()
    ring.destroy(*US)
    ring.write({"key4": None, "key5": "during the outage"})
    ring.start(*US)
    ring.use(US_URL)
    ring.follow(steps(PAGE, FOUNDING_SITE)[-1:])
    ring.verify(*FIRST, *US)

    ring.destroy(*FIRST)
    ring.run("rm ring/*.seeds ring/n[123].log")
    ring.write({"key6": None, "key7": "during the outage"})
    ring.kill(*US)  # so that the founders could create an empty ring
    start, wait = steps(PAGE, FOUNDING_SITE)
    ring.follow([start])
    ring.run("until [ $(cat ring/n[123].log | grep -c 'serving client=') = 3 ]; do sleep 0.1; done")
    errors = dynamo.OperationError, ConnectionError
    with pytest.raises(errors), dynamo.connect(ring.with_free_ports(FIRST_URL), timeout=3) as kv:
        kv.get("key7")
    ring.start(*US)
    ring.follow([wait])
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
    ring.create(secure=True)
    ring.run("dynamo backup saved && mkdir keys && cp ring/*.key keys")
    backed_up = ring.expected | {"after the backup": []}
    ring.write({"key4": None, "after the backup": 1})
    ring.expected = backed_up
    ring.kill(*FIRST)
    ring.run("rm -r ring && mv keys ring")
    procedure = steps(PAGE, MACHINES)
    moves = "".join(f"s/:7{port}0{n}/:8{port}0{n}/;" for port in "01" for n in "123")
    procedure.insert(2, Step(f"sed -i '{moves}' ring/*.toml", ""))
    ring.use(FIRST_URL.replace(":7", ":8"))
    ring.follow(procedure)
    ring.verify(*FIRST)


def test_a_lost_secret_is_copied_from_a_backup(ring: Deployment) -> None:
    ring.create()
    ring.run("dynamo backup saved && rm ring/cluster.secret")
    ring.write({"key4": None, "key5": "without the secret"})
    ring.run("dynamo backup failed", code=5)
    ring.kill("n1")
    ring.follow(steps(PAGE, SECRET), {"dynamo node start -c ring/n1.toml": 2})
    ring.verify(*FIRST)


def test_a_lost_admin_key_is_replaced_with_a_spare_or_by_a_new_ring(ring: Deployment) -> None:
    ring.create(secure=True)
    ring.run("dynamo keys new second --allow admin && mv ring/admin.key lost.key")
    ring.follow(steps(PAGE, ADMIN_KEY))
    ring.verify(*FIRST)

    ring.run("rm -r second.key ops.key ring/cluster.secret check")
    ring.follow(steps(PAGE, ADMIN_KEY, 1))
    ring.verify(*FIRST)


def test_backups_without_key_files_are_salvaged_into_a_new_ring(ring: Deployment) -> None:
    ring.create(secure=True)
    ring.run("dynamo backup saved")
    ring.kill(*FIRST)
    ring.run("rm -r ring")
    _, salvage, *rest = steps(PAGE, ADMIN_KEY, 1)
    ring.follow([salvage._replace(command=salvage.command.replace("ring", "saved")), *rest])
    ring.verify(*FIRST)
