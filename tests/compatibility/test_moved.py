"""Modules, functions and classes of earlier releases can be imported by their original paths."""

from __future__ import annotations

import ast
import sys
from dataclasses import replace
from importlib import import_module
from unittest.mock import Mock

import pytest

from dynamo.moved import CONTENTS
from dynamo.sim.campaigns.farm import Farm
from dynamo.sim.campaigns.jobs import Job
from dynamo.sim.runs.profiles import short
from tests.support.releases import RELEASES, code_of

FIRST_RELEASE = {
    "dynamo": """
        collector localring localshape processes ringchange
    """,
    "dynamo.cli": """
        about backup buckets changing checks cluster config data demo doctor draining exits
        explain exporting firstfiles firstkeys group health importing keys keyview main
        membership metrics node planview progress records removing repair ring ringpicture
        ringsvg shared show sim simone simshared status stopping survey tasks transfer
        transfers writing
    """,
    "dynamo.client": """
        aio batch blocking buckets budget changes codec context converged deadlines errors
        figures finder guarantees leader memory merge op options origin outbox outcomes raw
        results routing scan scans session surface together trace turns typed view wheel
        wires
    """,
    "dynamo.core": """
        access accounts ballots barriers buckets buried changes collecting comparing config
        context convergent copying driving dvv evidence exchange fading fanout fence gossip
        handlers handoff hints inspection items liveness lives messages moves newest node
        orphans pace planner planning preview reads records recount repair replica requests
        ring ringview roster scanning schedule scrub serving sharing spaces superseded trees
        updates verbs walks writes
    """,
    "dynamo.demo": """
        keys live play records scene script signals stage traffic view
    """,
    "dynamo.examples": """
        cache cart features limiter websessions
    """,
    "dynamo.server": """
        admin backup config doors exposition figures firstkeys guard intake keyring logs
        loop main outlets peers scrapes tidings timing web
    """,
    "dynamo.sim": """
        acks acts agenda caller campaign census endpoint endure farm faults force gossiping
        growth habits history hunt inspector jobs judge judges lasting limits lines losses
        machine merging nemesis network operators oracle people profiles reach recall
        regress rest ring ringjudge scans shrink sometimes story tally trace updates verdict
        wording workload world
    """,
    "dynamo.sim.zoo": """
        burials clients copies dots entry ids merges moves needs people quorums
    """,
    "dynamo.storage": """
        contract directory memory rocks secretfile
    """,
    "dynamo.testing": """
        actors fake fakedriver fakestore laws plugin seeding simring tale virtual
        virtualloop
    """,
}
# For each renamed module, an attribute that identifies it.
KNOWN_BY = {
    "dynamo.cli.simone": "What", "dynamo.cli.transfer": "import_", "dynamo.cli.data": "siblings",
    "dynamo.client.leader": "Waiter", "dynamo.client.scans": "AsyncScan",
    "dynamo.client.surface": "refuse_scan", "dynamo.client.turns": "AsyncCore",
    "dynamo.core.comparing": "read_page", "dynamo.core.walks": "Walk",
    "dynamo.localring": "local", "dynamo.localshape": "Place", "dynamo.processes": "NodeProcess",
    "dynamo.ringchange": "Changing", "dynamo.server.outlets": "Backlog",
    "dynamo.sim.campaign": "run", "dynamo.sim.habits": "Levels", "dynamo.sim.judges": "JUDGES",
    "dynamo.sim.people": "People", "dynamo.testing.tale": "full",
}  # fmt: skip


@pytest.fixture(autouse=True)
def _only_this_checkout(monkeypatch: pytest.MonkeyPatch) -> None:
    """An editable install of another checkout could supply the modules that have moved in
    this one.
    """
    finders = [f for f in sys.meta_path if getattr(f, "__name__", "") != "_EditableFinder"]
    monkeypatch.setattr(sys, "meta_path", finders)


@pytest.mark.parametrize("package", FIRST_RELEASE)
def test_every_module_of_the_first_release_is_found(package: str) -> None:
    for name in FIRST_RELEASE[package].split():
        module = import_module(f"{package}.{name}")
        assert module is import_module(module.__name__)
        assert module is sys.modules[f"{package}.{name}"]


@pytest.mark.parametrize(("name", "known_by"), KNOWN_BY.items())
def test_renamed_module_resolves_to_its_successor(name: str, known_by: str) -> None:
    module = import_module(name)
    assert hasattr(module, known_by)
    assert module.__name__ != name


@pytest.mark.parametrize("name", ["dynamo.sim.nothing", "dynamo.nothing", "dynamo.cli.common.sim"])
def test_unknown_module_is_not_found(name: str) -> None:
    with pytest.raises(ModuleNotFoundError, match=name):
        import_module(name)


@pytest.mark.net
def test_a_module_runs_as_a_program_under_its_old_name() -> None:
    jobs = [Job(1, draw=replace(short(1), load_ms=300, kinds=()))]
    with Farm(1, command=["-m", "dynamo.sim.farm"]) as farm:
        outcomes = [found for found in farm.run(lambda: jobs.pop() if jobs else None) if found]
    assert [(found.seed, found.failure) for found in outcomes] == [(1, "")]


def test_renamed_attributes_are_available_under_their_old_names():
    for name, contents in CONTENTS.items():
        module = import_module(name)
        for thing, now in contents.items():
            home, _, today = now.rpartition(".")
            found = getattr(import_module(home) if home else module, today)
            assert getattr(module, thing) is found, f"{name}.{thing}: something else has this name"
    assert import_module("dynamo.core.roster").Roster.__name__ == "ClusterState"
    assert import_module("dynamo.core.config").quorum(3) == 2


@pytest.mark.parametrize("release", RELEASES)
def test_every_function_and_class_of_an_earlier_release_can_be_imported(release, tmp_path):
    missing, checked = [], 0
    for path in sorted(code_of(RELEASES[release], tmp_path).rglob("*.py")):
        if path.stem in ("__main__", "builder"):
            continue
        name = ".".join(path.relative_to(tmp_path).with_suffix("").parts).removesuffix(".__init__")
        module = import_module(name)
        for node in ast.parse(path.read_text("utf-8")).body:
            if not getattr(node, "name", "_").startswith("_"):
                checked += 1
                if not hasattr(module, node.name):
                    missing.append(f"{name}.{node.name}")
    assert checked > 500
    assert missing == []


def test_message_helpers_of_the_first_release_keep_their_results():
    messages = import_module("dynamo.core.messages")
    register = import_module("dynamo.core.ring").Register(3, 0, 1, ("a",), ("b",))
    fields = import_module("dynamo.core.ballots").lesson(7, 2, register)
    assert fields == (7, 2, 3, 0, 1, ["a"], ["b"])
    assert messages.NAMES[messages.PUT_OK] == "PUT_OK"
    assert messages.check([messages.REGISTER, *fields]) == (messages.REGISTER, *fields)
    with pytest.raises(messages.Malformed):
        messages.check([messages.REGISTER, *fields], [messages.PUT])


def test_reap_at_exit_kills_processes_and_removes_their_directory(tmp_path):
    owner, process = Mock(), Mock()
    import_module("dynamo.processes").reap_at_exit(owner, {"n1": process}, tmp_path)()
    assert (process.kill.call_count, tmp_path.exists()) == (1, False)
