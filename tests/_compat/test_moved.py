"""Modules and top-level names of releases up to 0.6.0 can be imported by their original paths."""

from __future__ import annotations

import pickle
import subprocess
import sys
import tomllib
from dataclasses import replace
from importlib import import_module
from unittest.mock import Mock

import pytest

import dynamo
from dynamo import _import_hooks as hooks
from dynamo._compat import moved
from tests.support import ROOT
from tests.support.builds.releases import RELEASES, WITH_STABLE_INTERNALS, code_of
from tests.tools import update_moved

NO_TABLE = {"modules": {}, "names": {}}


@pytest.fixture(autouse=True)
def _only_this_checkout(monkeypatch: pytest.MonkeyPatch) -> None:
    """An editable install of another checkout could supply the modules that have moved in
    this one.
    """
    finders = [f for f in sys.meta_path if getattr(f, "__name__", "") != "_EditableFinder"]
    monkeypatch.setattr(sys, "meta_path", finders)


def in_new_process(program):
    done = subprocess.run([sys.executable, "-"], input=program, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout.split()


@pytest.mark.thorough
def test_the_table_is_current():
    table, missing = update_moved.updated(
        moved.table(), update_moved.released(), update_moved.inventory(ROOT), []
    )
    assert missing == []
    assert update_moved.text_of(table) == update_moved.TABLE.read_text("utf-8")


@pytest.mark.thorough
def test_the_table_has_every_alias_of_0_6_0_and_no_later_name():
    released, table = update_moved.released(), moved.table()
    aliases = tomllib.loads(
        (code_of(RELEASES["0.6.0"]) / "dynamo/_compat/moved.toml").read_text("utf-8")
    )
    assert {*aliases["modules"]} <= {*table["modules"]} <= {*aliases["modules"], *released}
    paths = [f"{module}.{name}" for module, names in released.items() for name in names]
    allowed = set()
    for path in (*paths, *aliases["names"]):
        module, _, name = path.rpartition(".")
        allowed.add(f"{table['modules'].get(module, module)}.{name}")
    assert {*table["names"]} - allowed == set()


@pytest.mark.heavy
@pytest.mark.rocksdb
@pytest.mark.parametrize("release", WITH_STABLE_INTERNALS)
def test_every_top_level_name_of_an_earlier_release_can_be_imported(release):
    paths = [
        (module, name)
        for module, names in update_moved.names_of(RELEASES[release]).items()
        for name in names
        if not name.startswith("_")
    ]
    assert len(paths) > 1000
    # A new process, in which no path of another release has been imported.
    program = f"""if 1:
        import dynamo.sim, importlib
        for module, name in {paths}:
            if not hasattr(importlib.import_module(module), name):
                print(module + "." + name)
    """
    assert in_new_process(program) == []


@pytest.mark.rocksdb
def test_an_old_module_path_returns_the_current_module():
    for old, path in moved.table()["modules"].items():
        module, current = import_module(old), import_module(path)
        if hasattr(current, "__path__"):
            assert (module.__name__, module.__path__) == (old, [])
        else:
            assert module is current


@pytest.mark.rocksdb
def test_an_old_name_returns_its_successor():
    assert import_module("dynamo.core.roster").Roster.__name__ == "ClusterState"
    assert import_module("dynamo.core.config").quorum(3) == 2
    for old, path in moved.table()["names"].items():
        (module, _, name), (current, _, successor) = old.rpartition("."), path.rpartition(".")
        if not name.startswith("_") and not hasattr(import_module(module), "__path__"):
            assert getattr(import_module(module), name) is getattr(
                import_module(current), successor
            ), old


def test_the_table_is_loaded_only_for_an_old_name():
    program = """if 1:
        import sys, dynamo.sim, dynamo.cli.main, dynamo.server.main
        with dynamo.sim.Ring(nodes=1) as ring:
            ring.client().put("k", 1)
        print("dynamo._compat" in sys.modules)
        from dynamo.core.safety.paxos import Elector
        print("dynamo._compat" in sys.modules, Elector.__name__)
    """
    assert in_new_process(program) == ["False", "True", "Acceptor"]


@pytest.mark.thorough
@pytest.mark.parametrize(
    "modules",
    [
        "dynamo.client.errors",
        "dynamo.core.hints",
        "dynamo.admin, dynamo.integrations, dynamo.testing, dynamo.sim, dynamo.server.main",
        "dynamo.core.roster, dynamo.sim.promises",  # the old paths of a module and a package
    ],
)
def test_a_failed_attribute_lookup_imports_nothing(modules):
    program = f"""if 1:
        import sys, {modules}
        before = dict(sys.modules)
        for module in before.values():
            assert not hasattr(module, "register_plugins")
        print(*sys.modules.keys() - before.keys())
    """
    assert in_new_process(program) == []


def test_modules_on_the_request_path_have_no_getattr():
    program = """if 1:
        import sys, dynamo.core.node, dynamo._import_hooks as hooks
        print(*("__getattr__" in vars(sys.modules[name]) for name in hooks.HOT_MODULES))
    """
    assert in_new_process(program) == ["False"] * 3


def test_a_module_of_a_renamed_package_is_loaded_once():
    program = """if 1:
        from dynamo.sim.promises import oracle
        import dynamo.sim.promises.oracle, dynamo.sim.checkers.oracle
        print(oracle is dynamo.sim.promises.oracle is dynamo.sim.checkers.oracle, oracle.__name__)
    """
    assert in_new_process(program) == ["True", "dynamo.sim.checkers.oracle"]


@pytest.mark.parametrize("name", ["dynamo.sim.nothing", "dynamo.nothing", "dynamo.sim.zoo.nothing"])
def test_unknown_module_is_not_found(name: str) -> None:
    with pytest.raises(ModuleNotFoundError, match=name):
        import_module(name)


@pytest.mark.parametrize("name", ["dynamo.core.node", "dynamo.core.ring", "dynamo.sim.zoo"])
def test_unknown_name_is_an_attribute_error(name):
    with pytest.raises(AttributeError, match="has no attribute 'nothing'"):
        _ = import_module(name).nothing


def test_lookups_fail_normally_in_an_install_without_the_table(monkeypatch, tmp_path):
    monkeypatch.setattr(hooks, "__file__", str(tmp_path / "_import_hooks.py"))
    monkeypatch.setattr(hooks, "_table_text", hooks._table_text.__wrapped__)
    monkeypatch.setattr(moved, "files", lambda package: tmp_path)
    monkeypatch.setattr(moved, "table", moved.table.__wrapped__)
    assert not hasattr(import_module("dynamo.core.node"), "nothing")
    with pytest.raises(ModuleNotFoundError):
        import_module("dynamo.nothing")


def test_a_package_is_pickled_by_name():
    assert pickle.loads(pickle.dumps(dynamo)) is dynamo


@pytest.mark.net
@pytest.mark.thorough
def test_a_module_runs_as_a_program_under_its_old_name() -> None:
    farm, profiles = import_module("dynamo.sim.farm"), import_module("dynamo.sim.profiles")
    draw = replace(profiles.short(1), load_ms=300, kinds=())
    jobs = [import_module("dynamo.sim.jobs").Job(1, draw=draw)]
    with farm.Farm(1, command=["-m", "dynamo.sim.farm"]) as workers:
        outcomes = list(filter(None, workers.run(lambda: jobs.pop() if jobs else None)))
    assert [(outcome.seed, outcome.failure) for outcome in outcomes] == [(1, "")]


def test_the_script_follows_renames_in_order():
    old, current = {"dynamo.a": {"X": "", "Y": ""}}, {"dynamo.b": {"Z": "", "Y": ""}}
    renames = [("dynamo.a", "dynamo.b"), ("dynamo.b.X", "dynamo.b.Z")]
    assert update_moved.updated(NO_TABLE, old, current, renames) == (
        {"modules": {"dynamo.a": "dynamo.b"}, "names": {"dynamo.b.X": "dynamo.b.Z"}},
        [],
    )


def test_the_script_finds_a_moved_definition_unless_its_name_is_ambiguous():
    old, current = {"dynamo.a": {"X": ""}}, {"dynamo.a": {}, "dynamo.b": {"X": ""}}
    table, missing = update_moved.updated(NO_TABLE, old, current, [])
    assert (table["names"], missing) == ({"dynamo.a.X": "dynamo.b.X"}, [])
    _, missing = update_moved.updated(NO_TABLE, old, current | {"dynamo.c": {"X": ""}}, [])
    assert missing == ["dynamo.a.X"]


def test_the_script_reports_a_removed_module_and_a_reused_name():
    old, current = {"dynamo.a": {"X": ""}, "dynamo.gone": {}}, {"dynamo.a": {"X": "", "Y": ""}}
    _, missing = update_moved.updated(NO_TABLE, old, current, [("dynamo.a.X", "dynamo.a.Y")])
    assert [path.partition(":")[0] for path in missing] == ["dynamo.gone", "dynamo.a.X"]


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
