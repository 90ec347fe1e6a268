"""Every command is classified, and no single mistake with one of them costs the ring.

The commands run as in a script, where no question can stop them. Whether or not one is refused, the
ring must then serve all its data, if necessary after the way back that the command has printed.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from typing import NamedTuple

import click
import pytest

from dynamo.admin import suggest
from dynamo.cli.group import cli
from tests.support.rings.processes.operator_ring import (
    OperatorProcessRing,
    Outcome,
    run,
    succeed,
)
from tests.support.rings.processes.operator_ring import ring as ring


class Use(NamedTuple):
    """A documented use. Optional flags are in brackets, and NODE is the node that it is meant for.

    `setup` has commands, "spare" to start n4, "fail" to kill n3, and "shared" for a shared key.
    """

    arguments: str
    setup: tuple[str, ...] = ()


SECRET = "ring/cluster.secret"
INSTALL, USE = f"secret install {SECRET}", f"secret use {SECRET} --yes"
APP = "keys new app --allow write:default"
JOINED = ("spare", "cluster join n4", "cluster commit --yes --wait")
STUCK_JOIN = ("spare", "cluster join n4", "kill spare", "cluster commit --yes")

# The commands that change membership, access keys, secrets or node directories.
CHANGES_RING = {
    "cluster clear": [Use("NODE", ("cluster reweight n3 2",))],
    "cluster commit": [Use("[--yes] [--if-needed]", ("cluster leave n2",))],
    "cluster join": [Use("n4 [--weight 2]", ("spare",))],
    "cluster leave": [Use("NODE"), Use("NODE", JOINED)],
    "cluster remove": [Use("NODE [--force] [--yes]", ("fail",))],
    "cluster replace": [Use("NODE n4", ("spare",))],
    "cluster replicas": [Use("2")],
    "cluster reweight": [Use("NODE 2")],
    "cluster scatter-width": [Use("4")],
    "config init": [
        Use("ring [--nodes 3] [--secure] [--force] PORTS"),
        Use("[--join ring/NODE.toml]"),
    ],
    "keys admit": [Use("ring/NODE.key", ("keys revoke n3",))],
    "keys change": [Use("app --allow write:default --allow read", (APP,))],
    "keys init": [Use("ring"), Use("ring", ("shared",))],
    "keys new": [Use("app --allow write:carts [--out shop.key]")],
    "keys renew": [Use(f"{SECRET} [ring/admin.key]")],
    "keys revoke": [
        Use("NODE"),
        Use("NODE [--old]", ("keys rotate n3",)),
        Use("nodes [--old]", ("shared", "keys rotate nodes")),
        Use("admin"),
    ],
    "keys rotate": [
        Use("NODE [--out third.key]", ("keys rotate n2 --out second.key",)),
        Use("nodes [--out third.key]", ("shared", "keys rotate nodes --out second.key")),
        Use("admin", ("keys rotate admin --out second.key",)),
    ],
    "keys update": [Use(f"{SECRET} ring/admin.key")],
    "node compact": [Use("NODE")],
    "node drain": [Use("NODE [--off]", ("node drain n1",))],
    "node start": [Use("-c ring/n2.toml")],
    "node stop": [Use("[-c ring/NODE.toml]")],
    "quarantine": [Use("[--node NODE] [--purge]")],
    "restore": [Use("saved/n3 [-c ring/NODE.toml]", ("backup saved", "fail"))],
    "salvage": [Use("ring/n3 [--into ring/NODE]", ("fail",))],
    "secret install": [Use(f"{SECRET} [app.key]", (APP,))],
    "secret retire": [Use(f"{SECRET} [app.key]", (APP, f"{INSTALL} app.key", USE))],
    "secret use": [Use(f"{SECRET} [--yes]", (INSTALL,))],
    "tasks": [Use("c1 [--abort]", STUCK_JOIN)],
}
# These change the ring through its hosts. See `tests/system/test_host_mistakes.py`.
CHANGES_HOSTS = {
    f"hosts {action}" for action in ("add", "downgrade", "restart", "restore", "start", "upgrade")
}
# See `test_guards.py` for those that act in bulk.
CHANGES_DATA = {
    *("add", "bench", "bucket clear", "bucket set", "delete", "demo", "gateway", "import", "put"),
    *("repair", "resolve", "rollback", "touch"),
}
# See `tests/system/test_ring_creation.py`.
CREATES_RING = {"node bootstrap"}
WRITES_FILES = {"backup", "export", "sim shrink"}
READS = {
    *("bucket list", "bucket show", "cluster plan", "completion", "config check", "config show"),
    *("console", "docs", "doctor", "explain", "get", "gossip", "health", "hints", "keys list"),
    *("links", "metrics", "range", "ring", "scan", "secret status", "siblings", "sim coverage"),
    *("sim replay", "sim run", "sim zoo", "status", "top", "transfers", "ttl", "verify", "version"),
    "watch",
}


def command_names(group: click.Group) -> Iterator[str]:
    for name in group.list_commands(None):
        if isinstance(command := group.get_command(None, name), click.Group):
            yield from (f"{name} {rest}" for rest in command_names(command))
        else:
            yield name


def test_every_command_is_classified():
    classified = [*CHANGES_RING, *CHANGES_HOSTS, *CHANGES_DATA, *WRITES_FILES, *READS]
    assert sorted(command_names(cli)) == sorted([*classified, *CREATES_RING])


@pytest.mark.parametrize("url", ["dynamo://staging:7001", "dynamo://127.0.0.1:7001"])
def test_advice_that_changes_anything_names_the_ring_from_the_environment(monkeypatch, url):
    monkeypatch.setenv("DYNAMO_URL", url)
    monkeypatch.setenv("DYNAMO_KEY", "staging.key")
    names = {*CHANGES_RING, *CHANGES_HOSTS, *CHANGES_DATA, *WRITES_FILES} - {"tasks"}
    with suggest.targeting(None, None):
        lines = [suggest.command(x) for x in names if not x.startswith(suggest.OFFLINE)]
        lines += [suggest.command("tasks", abort=True), suggest.from_node("dynamo tasks --resume")]
        assert suggest.command("tasks", wait=True) == "dynamo tasks --wait"
    assert [x for x in lines if shlex.split(x)[-2:] != ["--url", f"{url}?key=staging.key"]] == []


def mistakes(arguments: str) -> Iterator[tuple[str, list[str]]]:
    """Yield the name of each kind of mistake, and the arguments of its runs."""

    def plain(text: str, node: str = "n3") -> str:
        return re.sub(r"[][]", "", text).replace("NODE", node)

    words = plain(arguments).split()
    values = [at for at, word in enumerate(words) if not word.startswith(("-", "PORTS"))]
    emptied = [shlex.join([*words[:at], "", *words[at + 1 :]]) for at in values]
    yield "twice", [plain(arguments)] * 2
    yield "empty arguments", [*emptied, f"{plain(arguments)} --url ''"]
    for flag in re.findall(r"\[.*?\]", arguments):
        yield f"without {flag[1:-1]}", [plain(arguments.replace(flag, ""))]
    yield "n3 is down", [plain(arguments, "n2")]


def set_up(nodes: OperatorProcessRing, steps: tuple[str, ...]) -> None:
    nodes.create(shares_key="shared" in steps)
    for step in steps:
        if step == "spare":
            nodes.start_spare()
        elif step == "kill spare":
            nodes.kill("n4")
        elif step == "fail":
            nodes.fail("n3")
        elif step != "shared":
            succeed(step)


def take_way_back(nodes: OperatorProcessRing, outcome: Outcome) -> None:
    """Follow the instructions of a command that was not refused."""
    for line in re.findall(r"^Warning: .* run:? (dynamo .*)", outcome.err, re.MULTILINE):
        succeed(re.sub(r" (n\d\.key)", r" ring/\1", line))
    if "repeat the original `config init`" in outcome.err:
        succeed(f"config init ring --nodes 3 --secure --force {nodes.ports}")
    if update := re.search(r"(dynamo keys update .*) KEY", outcome.err):
        succeed(f"{update[1]} ring/admin.key")
    if "then start the nodes" in outcome.out:
        nodes.restart(*nodes.processes)


@pytest.mark.net
@pytest.mark.heavy
@pytest.mark.parametrize(
    ("command", "setup", "mistake", "runs"),
    [
        pytest.param(command, use.setup, mistake, runs, id=f"{command} {use.arguments}: {mistake}")
        for command, uses in CHANGES_RING.items()
        for use in uses
        for mistake, runs in mistakes(use.arguments)
    ],
)
def test_the_ring_survives_a_mistake(ring, command, setup, mistake, runs):
    set_up(ring, setup)
    if mistake == "n3 is down" and "n3" in ring.processes:
        ring.fail("n3")
    for arguments in runs:
        outcome = run(f"{command} {arguments.replace('PORTS', ring.ports)}")
        if outcome.code:
            assert outcome.err.strip()
            assert mistake != "twice" or "--help" not in outcome.err, "the table has a wrong use"
        else:
            take_way_back(ring, outcome)
        if command.startswith("cluster") and not outcome.code:
            run("cluster commit --yes --if-needed --wait --timeout 5s")
    ring.assert_serves()
    # A restart shows the effect of changed files, and of keys that the ring no longer accepts.
    ring.restart(*[name for name, process in ring.processes.items() if process.poll() is None])
    ring.assert_serves()
