"""Project conventions, checked on the syntax trees so that reviewers need not remember them.

The package is layered: `BELOW` lists what each layer may import. No modules import each other.

The core must be deterministic and free of I/O: no clocks, sockets, threads or global random state,
and no ordering that depends on hash(). `hash(str)`, and therefore the order of a set of strings,
differs between processes. A simulation could pass twice in one process and behave differently in
the next, and nodes that iterate over a set would disagree about the ring.

Each rule is a function from source text to a list of violations. The second half of this file gives
each rule a few lines that break it, to show that the rule can fail.
"""

from __future__ import annotations

import ast
import configparser
import re
import subprocess
import sys
import tomllib
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from graphlib import CycleError, TopologicalSorter

import pytest

import dynamo.cli
import dynamo.client
import dynamo.core
import dynamo.sim
from dynamo.core.base.messages import KINDS
from tests.support import ROOT

pytestmark = pytest.mark.thorough

TOP_LEVEL = {
    *("setup.cfg", "pyproject.toml", "README.md", "dynamo", "tests", "bench"),
    *(".ci", ".gitignore", ".python-version"),
}

CORE_PACKAGES = {"mmh3", "sortedcontainers", "msgspec"}
WORLD = {
    *("time", "datetime", "socket", "zmq", "os", "threading", "asyncio", "uuid", "secrets"),
    *("logging", "subprocess", "multiprocessing", "concurrent", "signal", "select", "selectors"),
    *("ssl", "tempfile", "shutil", "pathlib"),
}
PICKLES = {"pickle", "cPickle", "_pickle", "shelve", "marshal", "dill", "cloudpickle"}
# The layers from top to bottom, each with the layers that it may import directly. It may also
# import whatever those may import.
BELOW = {
    "__main__": "cli",
    "cli": "demo gateway bench testing integrations configfiles hosts",
    "demo": "console dynamo",
    "console": "admin asgi",
    "gateway": "asgi",
    "bench": "dynamo formats",
    "examples": "dynamo",
    "testing": "sim bulk embedded",
    "integrations": "embedded",
    "dynamo": "collector embedded merge",  # the public API in `dynamo/__init__.py`
    "collector": "client server",
    "bulk": "backups formats",
    "configfiles": "backups",
    "hosts": "backups",
    "backups": "admin server",
    "embedded": "admin server",
    "admin": "client",
    "formats": "client",
    "merge": "client",
    "asgi": "client",
    "sim": "storage",  # and the pure modules of the client
    "server": "net storage",
    "client": "net",
    "net": "core",
    "storage": "core",
    "core": "",
}
# Packages that only group layers by their role.
GROUPS = ("frontends", "operations")
# Modules that import no layer, which every layer but the core may use.
LEAVES = ("dynamo._pytest_imports", "dynamo.osutil")
# Runs real clients on a simulated ring, so it needs threads, the whole client and the errors of
# `dynamo.local`, which are in the admin package.
HARNESS = "dynamo.sim.harness"
# Client modules that the simulator runs although they are not pure. They use locks, thread-local
# storage and the codec, but start no thread and read no clock.
CALLERS = (
    *("dynamo.client.causality.callers", "dynamo.client.causality.webrequests"),
    "dynamo.client.causality.scopes",
    *("dynamo.client.calls.guarantees", "dynamo.client.calls.changes"),
)
# Check the claims of the admin tools, and inject bugs into them.
DRILLS = ("dynamo.sim.runs.drill", "dynamo.sim.bugs.diagnostics")
# Runs seeds in subprocesses and kills those that hang. No other simulator module may import it.
FARM = "dynamo.sim.campaigns.worker_pool"
ZMQ_USERS = ("dynamo.client", "dynamo.server", "dynamo.admin.transport", "bench")
TERMINAL_USERS = {"click": ("cli",), "rich": ("cli", "demo")}
# Packages whose subpackages form layers, listed from top to bottom in `PACKAGES`. Their top-level
# modules rank above the subpackages, except for FOUNDATIONS, which rank below them.
LAYERED = {
    package.__name__: package.PACKAGES
    for package in (dynamo.cli, dynamo.client, dynamo.core, dynamo.sim)
}
FOUNDATIONS = {
    "dynamo.core.version",
    "dynamo.client.traces",
    *(f"dynamo.client.{name}" for name in ("deadlines", "errors", "merge", "options", "origin")),
    "dynamo.client.missing_key",
    "dynamo.client.access_key",
    "dynamo.client.bucket_properties",
    *("dynamo.client.formatting", "dynamo.client.parsing", "dynamo.client.unknown_fields"),
}

MESSAGES = {kind.__name__ for kind in KINDS.values()}
POSITIONAL_FIELDS_MAX = 2  # the first fields, such as `req` and `timeout_ms`, are never options
RING_KINDS = ("ManualRing", "SimulatedRing", "ProcessRing", "HostRing", "FakeRing")
FUNCTION_LINES_MAX = 70
COLUMNS_MAX = 100
# Spelt backwards, so that this file passes its own check.
LEFTOVERS = [word[::-1] for word in ("ODOT", "EMXIF", "X" * 3, "KCAH")]
MARKERS = re.compile(rf"\b({'|'.join(LEFTOVERS)})\b")

Sources = Mapping[str, str]  # dotted module name -> text


def read_sources(*folders: str) -> dict[str, str]:
    sources: dict[str, str] = {}
    for folder in folders:
        for path in sorted((ROOT / folder).rglob("*.py")):
            parts = path.relative_to(ROOT).with_suffix("").parts
            sources[".".join(parts).removesuffix(".__init__")] = path.read_text("utf-8")
    return sources


@cache
def nodes_of(text: str) -> list[ast.AST]:
    """Return all nodes of the text's syntax tree. Each text is parsed once."""
    return list(ast.walk(ast.parse(text)))


@cache
def import_nodes(text: str) -> list[ast.AST]:
    return [node for node in nodes_of(text) if isinstance(node, ast.Import | ast.ImportFrom)]


@pytest.fixture(scope="module", autouse=True)
def _release_syntax_trees() -> Iterator[None]:
    yield
    nodes_of.cache_clear()
    import_nodes.cache_clear()


PRODUCT = read_sources("dynamo")
ALL = read_sources("dynamo", "bench", "tests")


# --- Import rules -----------------------------------------------------------------------------


def imports(name: str, text: str, modules: Sources) -> Iterator[tuple[int, str]]:
    """Yield (line, module) for every import in the text, including lazy imports.

    `from package import name` counts as an import of package.name if that module exists.
    """
    for node in import_nodes(text):
        if isinstance(node, ast.Import):
            yield from ((node.lineno, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = node.module or ""
            if node.level:
                is_package = any(other.startswith(name + ".") for other in modules)
                here = name.split(".") if is_package else name.split(".")[:-1]
                up = here[: len(here) - node.level + 1]
                base = ".".join([*up, base]) if base else ".".join(up)
            for alias in node.names:
                inner = f"{base}.{alias.name}"
                if inner == "datetime.timedelta":  # a plain value, with no access to a clock
                    continue
                yield node.lineno, inner if inner in modules else base


def layer(name: str) -> str:
    """Return the top-level package or module that contains the module, or its part of a group."""
    parts = name.split(".")
    if len(parts) > 2 and parts[1] in GROUPS:
        return "formats" if parts[2:4] == ["bulk", "formats"] else parts[2]
    return parts[:2][-1]


def layers_below(name: str) -> set[str]:
    """Return every layer that this layer may import. A layer that `BELOW` lacks may import none."""
    direct = BELOW.get(name, "").split()
    return {*direct, *(lower for other in direct for lower in layers_below(other))}


def closure(name: str, modules: Sources) -> set[str]:
    """Return `name` and every module that it imports transitively, including external ones."""
    seen: set[str] = set()
    queue = [name]
    while queue:
        module = queue.pop()
        if module not in seen:
            seen.add(module)
            if module in modules:
                queue += [other for _, other in imports(module, modules[module], modules)]
    return seen


def pure(name: str, modules: Sources) -> bool:
    """Return whether the module and its transitive imports avoid every module in WORLD."""
    return not {other.split(".")[0] for other in closure(name, modules)} & WORLD


def upward_imports(modules: Sources) -> list[str]:
    """Find imports that do not point down. The simulator may import pure client modules."""
    bad = []
    for name, text in modules.items():
        mine = layer(name)
        for line, other in imports(name, text, modules):
            theirs = layer(other)
            if other.split(".")[0] != "dynamo" or theirs == mine or theirs in layers_below(mine):
                continue
            if other.startswith(LEAVES) and mine != "core":
                continue
            if name.startswith(HARNESS) and theirs in ("client", "admin"):
                continue
            if name in DRILLS and theirs == "admin":
                continue
            if (mine, theirs) == ("sim", "client") and (other in CALLERS or pure(other, modules)):
                continue
            bad.append(f"{name}:{line}: {mine} imports {other}")
    return bad


def foreign_imports_in_core(modules: Sources) -> list[str]:
    bad = []
    for name, text in modules.items():
        if layer(name) != "core":
            continue
        for line, other in imports(name, text, modules):
            top = other.split(".")[0]
            known = top == "dynamo" or top in CORE_PACKAGES or top in sys.stdlib_module_names
            if top in WORLD or not known:
                bad.append(f"{name}:{line}: the core imports {other}")
    return bad


def world_in_simulator(modules: Sources) -> list[str]:
    """Find simulator imports of WORLD modules or of FARM. FARM and HARNESS are exempt."""
    return [
        f"{name}:{line}: the simulator imports {other}"
        for name, text in modules.items()
        if layer(name) == "sim" and not name.startswith((FARM, HARNESS))
        for line, other in imports(name, text, modules)
        if other.split(".")[0] in WORLD or other == FARM
    ]


def misplaced_zmq_imports(modules: Sources) -> list[str]:
    return [
        f"{name}:{line}: imports {other}"
        for name, text in modules.items()
        if not name.startswith(ZMQ_USERS)
        for line, other in imports(name, text, modules)
        if other.split(".")[0] == "zmq"
    ]


def misplaced_terminal_imports(modules: Sources) -> list[str]:
    """Find imports of click and rich below the layers that own the terminal."""
    return [
        f"{name}:{line}: imports {other}"
        for name, text in modules.items()
        for line, other in imports(name, text, modules)
        if layer(name) not in TERMINAL_USERS.get(other.split(".")[0], (layer(name),))
    ]


def pickle_imports(modules: Sources) -> list[str]:
    return [
        f"{name}:{line}: imports {other}"
        for name, text in modules.items()
        for line, other in imports(name, text, modules)
        if other.split(".")[0] in PICKLES and name != "dynamo.client.encoding.pickling"
    ]


def for_types(text: str) -> set[int]:
    """Return the line numbers of the imports under `if TYPE_CHECKING`."""
    return {
        inner.lineno
        for node in nodes_of(text)
        if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"
        for inner in ast.walk(node)
        if isinstance(inner, ast.Import | ast.ImportFrom)
    }


def upward_imports_in_packages(modules: Sources) -> list[str]:
    """Find imports that point up between the layered subpackages of a package in LAYERED."""

    def rank(name: str, packages: tuple[str, ...]) -> int:
        top = name.split(".")[2]
        if top in packages:
            return packages.index(top)
        return len(packages) if name in FOUNDATIONS else -1

    bad = []
    for name, text in modules.items():
        package = ".".join(name.split(".")[:2])
        if name == package or package not in LAYERED:
            continue
        mine = rank(name, LAYERED[package])
        bad += [
            f"{name}:{line}: imports {other}"
            for line, other in imports(name, text, modules)
            if other.startswith(f"{package}.") and rank(other, LAYERED[package]) < mine
            # In the core, even type-only imports must not point up.
            if package == "dynamo.core" or line not in for_types(text)
        ]
    return bad


def import_cycles(modules: Sources) -> list[str]:
    """Find a cycle of imports, counting lazy and type-only imports too."""
    graph = {
        name: {other for _, other in imports(name, text, modules)} - {name}
        for name, text in modules.items()
    }
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        return ["modules import each other: " + " <- ".join(error.args[1])]
    return []


# --- Determinism in the core and the simulator ------------------------------------------------

ORDERED_CONSUMERS = {
    *("list", "tuple", "enumerate", "iter", "zip", "map", "filter", "next", "join", "fromkeys"),
    *("extend", "deque"),
}


def is_set(node: ast.expr) -> bool:
    """Return whether this is a set display, comprehension or call, or an operation on one."""
    if isinstance(node, ast.Set | ast.SetComp):
        return True
    if isinstance(node, ast.BinOp):
        return is_set(node.left) or is_set(node.right)
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
        return is_set(node.func.value)
    return (
        isinstance(node, ast.Call)
        and isinstance(node.func, ast.Name)
        and node.func.id in ("set", "frozenset")
    )


def iterated(node: ast.AST) -> list[ast.expr]:
    """Return the expressions that this node iterates over in order."""
    if isinstance(node, ast.For | ast.AsyncFor | ast.comprehension):
        return [node.iter]
    if isinstance(node, ast.Starred):
        return [node.value]
    if isinstance(node, ast.Call):
        called = node.func
        name = called.id if isinstance(called, ast.Name) else getattr(called, "attr", "")
        return node.args if name in ORDERED_CONSUMERS else []
    return []


def nondeterminism(node: ast.AST) -> str:
    """Return the reason why this node's result can differ between processes, or ""."""
    if isinstance(node, ast.ImportFrom) and node.module == "random":
        names = [alias.name for alias in node.names if alias.name != "Random"]
        return f"from random import {names[0]}" if names else ""
    if isinstance(node, ast.Call):
        called = node.func
        if isinstance(called, ast.Name) and called.id in ("hash", "id"):
            return f"built-in {called.id}()"
        if isinstance(called, ast.Attribute) and isinstance(called.value, ast.Name):
            if called.value.id == "random" and called.attr != "Random":
                return f"global random.{called.attr}()"
            if called.value.id == "random" and not node.args:
                return "random.Random() without a seed"
    return "iteration over a set" if any(is_set(part) for part in iterated(node)) else ""


def nondeterministic_code(modules: Sources) -> list[str]:
    bad = []
    for name, text in modules.items():
        if layer(name) not in ("core", "sim") or name.startswith(HARNESS):
            continue
        for node in nodes_of(text):
            if what := nondeterminism(node):
                bad.append(f"{name}:{getattr(node, 'lineno', '?')}: {what}")
    return bad


# --- Messages ---------------------------------------------------------------------------------


def positional_messages(modules: Sources) -> list[str]:
    """Find messages and their options that are built by position, so that a field can be misplaced.

    The simulator is exempt, like the tests.
    """
    bad = []
    for name, text in modules.items():
        if layer(name) == "sim":
            continue
        builders = {f"{module}.{kind}" for module in ("m", "messages") for kind in MESSAGES}
        builders |= {"self.kind", "op.kind", *(f"{x}Params" for x in MESSAGES)}
        for node in import_nodes(text):
            if (getattr(node, "module", None) or "").endswith("messages"):
                builders |= {x.asname or x.name for x in node.names if x.name in MESSAGES}
        for node in nodes_of(text):
            if not isinstance(node, ast.Call):
                continue
            is_unpacked = any(isinstance(argument, ast.Starred) for argument in node.args)
            is_positional = is_unpacked or len(node.args) > POSITIONAL_FIELDS_MAX
            if is_positional and (called := ast.unparse(node.func)) in builders:
                bad.append(f"{name}:{node.lineno}: build {called} by field name")
    return bad


# --- Size and leftovers -----------------------------------------------------------------------


def long_functions(modules: Sources) -> list[str]:
    bad = []
    for name, text in modules.items():
        for node in nodes_of(text):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                lines = (node.end_lineno or 0) - node.lineno + 1
                if lines > FUNCTION_LINES_MAX:
                    bad.append(f"{name}:{node.lineno}: {node.name} has {lines} lines")
    return bad


def wide_lines(modules: Sources) -> list[str]:
    return [
        f"{name}:{number}: {len(line)} columns"
        for name, text in modules.items()
        for number, line in enumerate(text.splitlines(), 1)
        if len(line) > COLUMNS_MAX
    ]


def leftovers(modules: Sources) -> list[str]:
    return [
        f"{name}:{number}: {line.strip()}"
        for name, text in modules.items()
        for number, line in enumerate(text.splitlines(), 1)
        if MARKERS.search(line)
    ]


# --- The layout of the tests ------------------------------------------------------------------


def imports_of_test_files(modules: Sources) -> list[str]:
    """Find imports from a test file. Shared code belongs beside its users, or in `support`."""
    return [
        f"{name}:{line}: imports {module}"
        for name, text in modules.items()
        for line, module in imports(name, text, modules)
        if module.startswith("tests.") and ".test_" in module
    ]


def unclear_ring_names(modules: Sources) -> list[str]:
    """Find rings of the tests whose name is taken, or does not end in one of RING_KINDS."""
    bad, defined_in = [], {}
    for name, text in modules.items():
        for node in nodes_of(text) if name.startswith("tests.") else ():
            if not isinstance(node, ast.ClassDef) or node.name.startswith("Test"):
                continue
            if not any(x.endswith("Ring") for x in (node.name, *map(ast.unparse, node.bases))):
                continue
            if not node.name.endswith(RING_KINDS):
                bad.append(f"{name}:{node.lineno}: {node.name} does not end in its kind")
            elif node.name in defined_in:
                bad.append(f"{name}:{node.lineno}: {node.name} is also in {defined_in[node.name]}")
            defined_in[node.name] = name
    return bad


# --- Settings and the top level ---------------------------------------------------------------


def settings_twice(setup_cfg: str, pyproject: str) -> list[str]:
    """Metadata in setup.cfg (setuptools would ignore it), or a tool configured in both files.

    pytest, for one, reads pyproject.toml and then never looks at setup.cfg.
    """
    parser = configparser.ConfigParser(interpolation=None)
    parser.read_string(setup_cfg)
    bad = [
        f"setup.cfg has [{section}]; that belongs to pyproject.toml"
        for section in parser.sections()
        if section == "metadata" or section.split(".")[0] == "options"
    ]
    here = {re.split("[:-]", section.removeprefix("tool:"))[0] for section in parser.sections()}
    there = tomllib.loads(pyproject).get("tool", {})
    return bad + [f"{tool} is configured in both files" for tool in sorted(here & there.keys())]


def unexpected_entries(tracked: list[str]) -> list[str]:
    return sorted({path.split("/")[0] for path in tracked} - TOP_LEVEL)


def has_quick_test(body: list[ast.stmt]) -> bool:
    """Return whether a module or class has a test that has the marker of no later tier."""

    def is_quick(marks: list[ast.expr]) -> bool:
        marked = (ast.unparse(mark) for mark in marks)
        return not any(re.search(r"mark\.(thorough|heavy|slow)\b", text) for text in marked)

    for node in body:
        is_mark = isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "pytestmark"
        if is_mark and not is_quick([node.value]):
            return False
        if isinstance(node, ast.ClassDef) and is_quick(node.decorator_list):
            if has_quick_test(node.body):
                return True
        elif getattr(node, "name", "").startswith("test_") and is_quick(node.decorator_list):
            return True
    return False


def packages_without_quick_tests(packages: list[str], modules: Sources) -> list[str]:
    """Find packages for which `.ci/check` selects no file with a quick test that uses them.

    It selects the deepest matching directory, so a subpackage may share its parent's tests.
    """
    bad = []
    for package in packages:
        folder = package.replace("dynamo", "tests", 1)
        while folder not in modules and folder.count(".") > 1:
            folder = folder.rpartition(".")[0]
        if not any(
            ".".join(package.split(".")[:2]) in text and has_quick_test(nodes_of(text)[0].body)
            for name, text in modules.items()
            if name.startswith(f"{folder}.") and ".test_" in name
        ):
            bad.append(f"{package} has no quick test in {folder.replace('.', '/')}")
    return bad


# --- The rules, applied -----------------------------------------------------------------------


@pytest.mark.parametrize(
    "rule",
    [
        upward_imports,
        foreign_imports_in_core,
        world_in_simulator,
        misplaced_zmq_imports,
        misplaced_terminal_imports,
        pickle_imports,
        import_cycles,
        upward_imports_in_packages,
        nondeterministic_code,
        positional_messages,
        long_functions,
    ],
)
def test_the_product_keeps_the_rule(rule: Callable[[Sources], list[str]]) -> None:
    assert rule(PRODUCT) == []


@pytest.mark.parametrize("rule", [wide_lines, leftovers, imports_of_test_files, unclear_ring_names])
def test_every_file_keeps_the_rule(rule: Callable[[Sources], list[str]]) -> None:
    assert rule(ALL) == []


def test_every_package_has_quick_tests() -> None:
    folders = [file.parent.relative_to(ROOT) for file in ROOT.glob("dynamo/*/**/__init__.py")]
    assert packages_without_quick_tests([".".join(x.parts) for x in folders], ALL) == []


def test_the_client_engine_is_pure_so_that_the_simulator_may_use_it() -> None:
    assert "dynamo.client.protocol.engine" in PRODUCT
    assert pure("dynamo.client.protocol.engine", PRODUCT)


def test_each_setting_lives_in_one_file() -> None:
    setup_cfg = (ROOT / "setup.cfg").read_text("utf-8")
    assert settings_twice(setup_cfg, (ROOT / "pyproject.toml").read_text("utf-8")) == []


def test_nothing_unexpected_at_the_top_level() -> None:
    if not (ROOT / ".git").exists():
        pytest.skip("not a git checkout")
    listed = subprocess.run(["git", "ls-files"], cwd=ROOT, capture_output=True, text=True)
    assert listed.returncode == 0, listed.stderr
    assert unexpected_entries(listed.stdout.splitlines()) == []


# --- Each rule can fail -----------------------------------------------------------------------

SMALL = {
    "dynamo": "",
    "dynamo.core": "",
    "dynamo.core.a": "import mmh3\nfrom dynamo.core import b\n",
    "dynamo.core.b": "import math\n",
    "dynamo.storage": "from dynamo.core import a\n",
    "dynamo.client": "",
    "dynamo.client.session": "from dynamo.core.a import x\n",
    "dynamo.client.blocking": "import time\nimport zmq\nfrom dynamo.client import session\n",
    "dynamo.server": "import zmq\nimport dynamo.storage\n",
    "dynamo.sim": "from dynamo.client import session\n",
    "dynamo.sim.harness": "import threading\nfrom dynamo.client import blocking\n",
    "dynamo.embedded": "from dynamo import server, client\n",
    "dynamo.cli": "import click\nfrom dynamo import embedded\n",
}


@pytest.mark.parametrize(
    "rule",
    [
        upward_imports,
        foreign_imports_in_core,
        world_in_simulator,
        misplaced_zmq_imports,
        import_cycles,
        upward_imports_in_packages,
        nondeterministic_code,
    ],
)
def test_a_small_tidy_project_passes(rule: Callable[[Sources], list[str]]) -> None:
    assert rule(SMALL) == []


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("dynamo.core.b", "import dynamo.storage"),
        ("dynamo.core.b", "def f():\n    from dynamo.server import x"),
        ("dynamo.core.b", "from .. import storage"),
        ("dynamo.core.b", "from dynamo import __version__"),
        ("dynamo.storage", "from dynamo.client import session"),
        ("dynamo.client.session", "from ..server import x"),
        ("dynamo.server", "from dynamo.client.session import x"),
        ("dynamo.server", "import dynamo.embedded"),
        ("dynamo.sim", "from dynamo.client import blocking"),
        ("dynamo.sim", "import dynamo.server"),
        ("dynamo.sim", "from dynamo.testing import Ring"),
        ("dynamo.sim.harness", "from dynamo.testing import Ring"),
        ("dynamo.client.session", "import dynamo.storage"),
        ("dynamo.admin", "import dynamo.server"),
        ("dynamo.frontends.gateway", "import dynamo.admin"),
        ("dynamo.core.b", "import dynamo.osutil.textfile"),
        ("dynamo.unlisted", "import dynamo.core"),
        *(
            (f"dynamo.{name}", "import dynamo.cli")
            for name in sorted(layers_below("cli") - {"dynamo"})
        ),
    ],
)
def test_an_import_that_points_up_or_sideways_is_found(name: str, text: str) -> None:
    assert any(bad.startswith(f"{name}:") for bad in upward_imports(SMALL | {name: text}))


@pytest.mark.parametrize(
    ("below", "above"),
    [
        ("dynamo.core.rows.replica", "dynamo.core.coordinator.writes"),
        ("dynamo.cli.common.show", "dynamo.cli.monitor.status"),
        ("dynamo.cli.common.show", "dynamo.cli.main"),
        ("dynamo.client.protocol.engine", "dynamo.client.drivers.sockets"),
        ("dynamo.client.errors", "dynamo.client.encoding.codec"),
        ("dynamo.sim.checkers.checker", "dynamo.sim.cluster.world"),
    ],
)
def test_a_package_that_imports_from_one_above_it_is_found(below: str, above: str) -> None:
    assert upward_imports_in_packages({below: f"from {above} import X"}) == [
        f"{below}:1: imports {above}"
    ]
    assert upward_imports_in_packages({above: f"from {below} import X"}) == []


def test_only_in_the_core_a_type_from_above_counts() -> None:
    text = "if TYPE_CHECKING:\n    from dynamo.{} import X\nfrom typing import Any"
    world, writes = text.format("sim.cluster.world"), text.format("core.coordinator.writes")
    assert upward_imports_in_packages({"dynamo.sim.checkers.checker": world}) == []
    assert upward_imports_in_packages({"dynamo.core.rows.replica": writes})


@pytest.mark.parametrize("module", ["time", "os.path", "zmq", "logging", "requests", "rocksdict"])
def test_a_core_that_sees_the_world_is_found(module: str) -> None:
    assert foreign_imports_in_core(SMALL | {"dynamo.core.b": f"import {module}"})
    assert foreign_imports_in_core(SMALL | {"dynamo.core.b": f"from {module} import x"})


@pytest.mark.parametrize("module", ["time", "subprocess", "pathlib", FARM])
def test_a_simulator_that_sees_the_world_is_found(module: str) -> None:
    assert world_in_simulator(SMALL | {"dynamo.sim.world": f"import {module}"})
    assert not world_in_simulator(SMALL | {FARM: "import time, subprocess"})


def test_a_session_that_reads_the_clock_through_a_neighbour_is_found() -> None:
    project = SMALL | {
        "dynamo.client.session": "from dynamo.client import clock",
        "dynamo.client.clock": "from time import monotonic",
    }
    assert not pure("dynamo.client.session", project)
    assert upward_imports(project)


def test_zmq_in_the_storage_is_found() -> None:
    assert misplaced_zmq_imports(SMALL | {"dynamo.storage": "from zmq import Context"})


@pytest.mark.parametrize("guard", ["", "if TYPE_CHECKING:\n    ", "def f():\n    "])
def test_an_import_cycle_is_found(guard: str) -> None:
    text = f"{guard}from dynamo.client import blocking"
    assert import_cycles(SMALL | {"dynamo.client.session": text})


@pytest.mark.parametrize("text", ["import click", "from rich.table import Table"])
def test_terminal_code_in_the_admin_package_is_found(text: str) -> None:
    assert misplaced_terminal_imports({"dynamo.admin.client": text})
    assert not misplaced_terminal_imports({"dynamo.cli.main": text})


@pytest.mark.parametrize("text", ["import pickle", "from shelve import open", "import marshal"])
def test_pickles_are_found_anywhere(text: str) -> None:
    assert pickle_imports({"dynamo.local": text})


@pytest.mark.parametrize(
    "text",
    [
        "import random\nrandom.choice([1])",
        "import random\nrng = random.Random()",
        "from random import shuffle",
        "hash('a')",
        "id(object())",
        "for x in {1, 2}: pass",
        "for x in set(y): pass",
        "for x in set(y) - z: pass",
        "for x in a | {1}: pass",
        "for x in set(y).union(z): pass",
        "[x for x in {a for a in b}]",
        "list(frozenset(y))",
        "','.join({a for a in b})",
        "f(*{1, 2})",
        "dict.fromkeys(set(y))",
    ],
)
def test_what_differs_from_process_to_process_is_found(text: str) -> None:
    assert nondeterministic_code({"dynamo.core.b": text})
    assert nondeterministic_code({"dynamo.sim.world": text})
    assert not nondeterministic_code({"dynamo.server.loop": text})


def test_ordered_and_order_free_uses_of_sets_are_allowed() -> None:
    text = "sorted(set(y))\nlen({1})\nx in {1, 2}\nmax(set(y))\nimport random\nrandom.Random(7)\n"
    assert nondeterministic_code({"dynamo.core.b": text}) == []


@pytest.mark.parametrize(
    "text",
    [
        "m.Put(1, 2, key)",
        "m.Put(*fields)",
        "PutParams(w, pw, flags)",
        "self.kind(req, left_ms, *astuple(params))",
        "from dynamo.core.base.messages import Fetch as Ask\nAsk(1, 2, key)",
    ],
)
def test_a_message_that_is_built_by_position_is_found(text: str) -> None:
    assert positional_messages({"dynamo.client.a": text})
    assert not positional_messages({"dynamo.client.a": "m.Put(1, 2, key=key)\nRange(a, b, c)"})


def test_a_function_of_71_lines_is_found() -> None:
    body = "    pass\n"
    assert not long_functions({"m": "def f():\n" + body * 69})
    assert long_functions({"m": "def f():\n" + body * 70})
    assert long_functions({"m": "class C:\n  async def f():\n" + body * 70})


def test_a_line_of_101_columns_and_leftovers_are_found() -> None:
    assert wide_lines({"m": "#" * 101})
    assert not wide_lines({"m": "é" * 100})
    for marker in LEFTOVERS:
        assert leftovers({"m": f"# {marker}: later"})
    assert not leftovers({"m": "# hackney carriages, TODOS"})


@pytest.mark.parametrize(
    "text",
    [
        "from tests.core.test_a import helper",
        "from tests.core import test_a",
        "from .test_a import helper",
        "def test_it():\n    import tests.core.test_a",
    ],
)
def test_an_import_from_a_test_file_is_found(text: str) -> None:
    assert imports_of_test_files({"tests.core.test_a": "", "tests.core.test_b": text})
    assert not imports_of_test_files({"tests.core.test_b": text.replace("test_a", "helpers")})


@pytest.mark.parametrize(
    "text", ["class Ring: pass", "class Large(SlowFakeRing): pass", "class SlowFakeRing: pass"]
)
def test_a_ring_whose_name_is_taken_or_lacks_its_kind_is_found(text: str) -> None:
    fakes = {"tests.fakes": "class SlowFakeRing: pass\nclass TestOnARing: pass"}
    assert not unclear_ring_names(fakes)
    assert unclear_ring_names(fakes | {"tests.test_a": text})


def test_settings_in_the_wrong_or_in_both_files_are_found() -> None:
    assert settings_twice("[metadata]\nname = x\n", "")
    assert settings_twice("[options.packages.find]\n", "")
    assert settings_twice("[tool:pytest]\n", "[tool.pytest.ini_options]\na = 1\n")
    assert settings_twice("[mypy-zmq.*]\n", "[tool.mypy]\nstrict = true\n")
    assert not settings_twice("[tool:pytest]\n[mypy]\n", "[tool.ruff]\nline-length = 100\n")


@pytest.mark.parametrize(
    ("text", "is_enough"),
    [
        ("import dynamo.new\ndef test_it(): pass", True),
        ("import dynamo.new\nclass TestIt:\n  def test_it(self): pass", True),
        ("import dynamo.new", False),
        ("import dynamo.new\n@pytest.mark.heavy\ndef test_it(): pass", False),
        ("def test_it(): pass", False),
        ("import dynamo.new\n@pytest.mark.slow\ndef test_it(): pass", False),
        ("import dynamo.new\npytestmark = [pytest.mark.thorough]\ndef test_it(): pass", False),
    ],
)
def test_a_package_without_quick_tests_is_found(text: str, is_enough: bool) -> None:
    packages = ["dynamo.new", "dynamo.new.inner"]
    assert packages_without_quick_tests(packages, {"tests": "", "tests.test_new": text})
    found = packages_without_quick_tests(packages, {"tests.new": "", "tests.new.test_a": text})
    assert bool(found) != is_enough


def test_a_new_file_at_the_top_level_is_found() -> None:
    assert unexpected_entries(["dynamo/a.py", "Makefile", "docs/x.md"]) == ["Makefile", "docs"]
