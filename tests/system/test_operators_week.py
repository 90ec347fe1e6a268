"""An operator's week on separate machines, under a load that tolerates no failed request."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from tests.support.builds.releases import PREVIOUS, RELEASES, code_of
from tests.support.hosts.machines import NET, Machines, client_environment
from tests.support.hosts.machines import machines as machines
from tests.support.repetitions import slow_after
from tests.support.rings.processes.secure import strict_load

pytestmark = [pytest.mark.net, pytest.mark.timeout(600), pytest.mark.heavy]


def exported(machines: Machines, file: str, **options: object) -> dict[tuple[str, str], object]:
    machines.run("export", file, **options)
    lines = map(json.loads, (machines.directory / file).read_text().splitlines())
    return {(line["bucket"], line["key"]): line["siblings"] for line in lines}


def salvaged(machines: Machines, backup: str) -> dict[tuple[str, str], object]:
    lines = [x for x in machines.run("salvage", backup).splitlines() if x.startswith("{")]
    return {(x["bucket"], x["key"]): x["siblings"] for x in map(json.loads, lines)}


def change(machines: Machines, *argv: str) -> None:
    machines.run("cluster", *argv)
    machines.run("cluster", "commit", "--yes")
    machines.run("tasks", "--wait")


@pytest.mark.parametrize("partitions", slow_after(1, [16, 1024]))
def test_an_operators_week(machines: Machines, tmp_path: Path, partitions: int) -> None:
    machines.variables["DYNAMO_CLUSTER_PARTITIONS"] = str(partitions)
    old, run = code_of(RELEASES[PREVIOUS]), machines.run
    run("config", "init", "ring", "--hosts", f"{NET}.1,{NET}.2,{NET}.3", key="")
    for number in (1, 2, 3):
        machines.start(number, old)
    run("health", "--wait", "60s")
    run("keys", "new", "shop", "--allow", "write,delete")
    run("put", "tea", "3", "--bucket", "prices")
    load = machines.as_operator("-m", "tests.support.applications.checked_load", "strict")
    with strict_load(load, cwd=tmp_path, env=client_environment("shop.key", (2, 1, 3))):
        run("config", "init", "--join", "ring/n1.toml", "--hosts", f"{NET}.4")
        run("keys", "admit", "ring/n4.key")
        machines.start(4, old)
        change(machines, "join", "n4")

        for number in (1, 2, 3, 4):
            machines.nodes[f"n{number}"].terminate()
            machines.nodes[f"n{number}"].wait()
            machines.start(number)
            run("health", "--wait", "60s")

        run("backup", "monday", "--fetch")
        assert "The backup is intact" in run("verify", "monday")

        machines.kill("n2")
        shutil.rmtree(tmp_path / "hosts" / "ring2")
        change(machines, "remove", "n2", "--yes")
        run("keys", "revoke", "n2")
        for phase in (["install"], ["use", "--yes"], ["retire"]):
            run("secret", *phase, "ring/cluster.secret", "shop.key")

        run("put", "tea", "0", "--bucket", "prices")
        run("rollback", "monday", "--bucket", "prices", "--yes")
        assert run("get", "tea", "--bucket", "prices").strip() == "3"
        run("health", "--wait", "60s")

    for name in list(machines.nodes):
        machines.kill(name)
    hosts = ",".join(f"{NET}.{number}" for number in (5, 6, 7, 8))
    run("config", "init", "new", "--hosts", hosts, key="")
    for number in (1, 2, 3, 4):
        run("restore", f"monday/n{number}", "-c", f"new/n{number}.toml")
    for number in (1, 2, 3, 4):
        host = tmp_path / "hosts" / f"new{number}"
        shutil.move(tmp_path / "new" / f"n{number}", host / f"n{number}")
        machines.start(number, files="new", machine=number + 4)
    new = {"key": "new/admin.key", "at": (5, 6)}
    run("health", "--wait", "60s", **new)
    keys = salvaged(machines, "monday")
    assert len(keys) > 50
    assert exported(machines, "restored.jsonl", **new) == keys
