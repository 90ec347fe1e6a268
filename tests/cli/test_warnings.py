"""Every warning of a command is in its JSON too, and a repeated option causes one."""

from __future__ import annotations

import ast
import json
import re
import shlex
import socket

import click
import pytest

import dynamo
from dynamo.admin.changes import choose_contact
from dynamo.admin.errors import Refused
from dynamo.admin.progress import wait_until
from dynamo.cli.change import cluster
from dynamo.cli.common import shared
from dynamo.cli.common.exits import OK, REFUSED
from dynamo.cli.common.repeated_options import repeated_options
from tests.support import ROOT
from tests.support.rings.processes.operator_ring import run, succeed
from tests.tools.command_reference import all_commands

pytestmark = pytest.mark.net

# The functions that label a warning themselves, and how it gets into the JSON.
OWN_LAYOUT = {
    "shared.py": "the mechanism",
    "import_command.py _report": "warnings",
    "backup.py _print_details": "Shell.add_warnings",
    "config.py check": "warnings",
    "config_steps.py print_ring": "warnings",
    "planview.py _warning_notes": "warnings",
    "restore.py _print_result": "warnings",
    "status.py print_warnings": "warnings",
    "tasks.py _abort_or_resume": "Shell.add_warnings",
}
COMMANDS = {name: x for name, x in all_commands().items() if not isinstance(x, click.Group)}


@pytest.fixture(scope="module")
def local():
    with dynamo.local(nodes=1, partitions=4) as ring, ring.client(timeout=10) as kv:
        kv.put_many({"cart:1": 1, "user:1": 2}, raise_on_error=True)
        kv.group("g").put(1, 1)
        yield ring


@pytest.fixture(autouse=True)
def directory(local, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DYNAMO_URL", local.url)


def test_no_command_labels_a_warning_itself():
    places = set()
    for file in (ROOT / "dynamo/cli").rglob("*.py"):
        for function in (
            ast.parse(file.read_text("utf-8")).body if file.name not in OWN_LAYOUT else ()
        ):
            texts = [x.value for x in ast.walk(function) if isinstance(x, ast.Constant)]
            if any(re.match(r"\s*(Warnings?:|WARNING|warn$)", str(x)) for x in texts):
                places.add(f"{file.name} {getattr(function, 'name', '')}")
    assert places <= OWN_LAYOUT.keys()


def required_words(command: click.Command) -> list[str]:
    words = []
    for parameter in command.params:
        if parameter.required:
            choices = getattr(parameter.type, "choices", ["1"])
            words += [*parameter.opts[: isinstance(parameter, click.Option)], str(choices[0])]
    return words


@pytest.mark.parametrize("ending", ["result", "no result", "error", "interrupt"])
def test_the_json_of_every_command_has_its_warnings(ending, monkeypatch):
    class Ended(click.exceptions.Exit):
        pass

    def act(shell, context):
        shell.warn("look")
        if ending == "result":
            shell.emit({})
        if ending in ("result", "no result"):
            shell.__exit__(None, None, None)
        raise {"error": Refused("no"), "interrupt": KeyboardInterrupt()}.get(ending, Ended())

    monkeypatch.setattr(shared, "_warn_of_repeated_options", act)
    for name, command in COMMANDS.items():
        outcome = run(f"{name} {shlex.join(required_words(command))} --json")
        printed = json.loads((outcome.out + outcome.err).splitlines()[0])
        assert printed.get("warnings", [printed.get("warning")]) == ["look"], (name, outcome)


@pytest.mark.parametrize(
    "line",
    [
        "export -b typo",
        "export empty.jsonl -b typo",
        "get 1 -g g",
        "rollback carts.jsonl --dry-run",
        "rollback carts.jsonl --yes --timeout 9 --timeout 10",
        "config init ring --force --client-port PORT",
        "status --timeout 5 --timeout 6",
        "import carts.jsonl --timeout 9 --timeout 10",
    ],
)
def test_the_json_has_the_same_warnings_as_the_text(line):
    succeed("export carts.jsonl --prefix cart:")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        line = line.replace("PORT", str(taken.getsockname()[1]))
        text, as_json = run(line), run(f"{line} --json")
    in_json = set()
    for printed in map(json.loads, (as_json.out + as_json.err).splitlines()):
        in_json |= {x for x in printed.get("warnings", ()) if isinstance(x, str)}
        in_json |= {". ".join(filter(None, printed.values()))} if "warning" in printed else set()
    assert in_json == {*re.findall("^Warning: (.*)", text.err, re.MULTILINE)} != set()


@pytest.mark.heavy
def test_the_removal_of_a_running_site_warns_in_its_result():
    with dynamo.local(sites={"eu": 1, "us": 1}, n=1, partitions=4) as ring:
        ring.partition(["n1"], ["n2"])
        url = ring.url_of("n1")
        line = f"cluster remove --site us --force --yes --json --url {url}"
        outcomes = []

        def is_staged() -> bool:
            outcomes.append(run(line))
            return outcomes[-1].code == OK

        assert wait_until(is_staged, 60, 0.5)
    result = json.loads(outcomes[-1].out)
    assert "The site is cut off but running: n2 responded." in result["warnings"]


@pytest.mark.heavy
@pytest.mark.parametrize("target", ["n2", "--site us"])
def test_a_removal_needs_confirmation_if_the_node_goes_down_during_the_command(target, monkeypatch):
    with dynamo.local(sites={"eu": 1, "us": 1}, n=1, partitions=4) as ring:

        def cut_off_after_the_first_view(connection, contact):
            assert contact.members["n2"]["state"] == "up"
            ring.partition(["n1"], ["n2"])
            assert wait_until(lambda: choose_contact(connection).members_up == 1, 60, 0.1)
            return contact

        monkeypatch.setattr(cluster, "await_lockouts", cut_off_after_the_first_view)
        url = ring.url_of("n1")
        outcome = run(f"cluster remove {target} --force --json --url {url}")
    assert outcome.code == REFUSED
    assert '"code": "needs_confirmation"' in outcome.err


def repeated(command: click.Command, *words: str) -> list[str]:
    context = click.Context(command)
    context.meta[shared.empty_arguments.TYPED_WORDS] = [*words]
    return [name for name, _ in repeated_options(context)]


def test_every_single_valued_option_is_reported_if_it_has_two_values():
    for command in COMMANDS.values():
        for option in (x for x in command.params if isinstance(x, click.Option)):
            first, last = option.opts[0], max(option.opts, key=len)
            if option.is_flag:
                assert repeated(command, first, last) == []
                for opposite in option.secondary_opts:
                    assert repeated(command, first, opposite) == [option.name]
                continue
            expected = [] if option.multiple else [option.name]
            assert repeated(command, first, "a", "argument", f"{last}=b") == expected
            assert repeated(command, first, "a", last, "a") == []
            assert repeated(command, first, "a", "--", last, "b") == []
            assert repeated(command, first, last, "b") == []


def test_a_repeated_selection_is_refused_for_a_bulk_change_and_otherwise_uses_the_last_value():
    succeed("put a1 1 -b twice", "put b1 1 -b twice")
    clear = "bucket clear twice --prefix a --prefix b"
    for outcome in run(clear, typed="twice"), run(f"{clear} --yes"):
        assert (outcome.code, "--prefix was given several values" in outcome.err) == (REFUSED, True)
    outcome = run("scan -bother -b twice", typed="no")
    assert (outcome.code, outcome.has_asked) == (OK, False)
    assert sorted(outcome.out.split()) == ["a1", "b1"]
