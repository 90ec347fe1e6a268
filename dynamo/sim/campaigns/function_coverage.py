"""Measures which functions of a package run, for `dynamo sim run --coverage`.

    with CallRecorder(CORE) as calls:
        run(7)
    FunctionCoverage(implemented_functions(sources), calls.functions()).missed

A function is named by its file and its qualified name: "node.py:Node.start". Lambdas are not
counted. Neither are functions without an implementation, such as the members of a protocol.

Run as a script, this file prints the functions that run when the core is imported. It must not
import the simulator, which would import the core before the recording starts.
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator, Mapping, Set
from dataclasses import dataclass
from importlib import import_module
from pkgutil import walk_packages
from types import CodeType, TracebackType
from typing import Any, Self

import dynamo.core

CORE = dynamo.core.__path__[0]
TOOL_IDS = (3, 4)  # the `sys.monitoring` ids that are not reserved for debuggers and other tools
ABSTRACT_DECORATORS = ("abstractmethod", "overload")
ABSTRACT_ERRORS = ("AssertionError", "NotImplementedError")


class CallRecorder:
    """A context manager that records the functions in `directory` that are called.

    Only the first call of each function has a cost.
    """

    def __init__(self, directory: str) -> None:
        self._prefix = directory.replace("\\", "/") + "/"
        self._called: set[tuple[str, str]] = set()  # file and qualified name

    def __enter__(self) -> Self:
        monitoring = sys.monitoring
        self._tool = min(TOOL_IDS, key=lambda tool: monitoring.get_tool(tool) is not None)
        monitoring.use_tool_id(self._tool, "dynamo")  # raises ValueError if none is free
        monitoring.register_callback(self._tool, monitoring.events.PY_START, self._on_start)
        monitoring.set_events(self._tool, monitoring.events.PY_START)
        monitoring.restart_events()  # an earlier recorder has disabled those that it saw
        return self

    def _on_start(self, code: CodeType, offset: int) -> object:
        self._called.add((code.co_filename, code.co_qualname))
        return sys.monitoring.DISABLE

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        sys.monitoring.set_events(self._tool, sys.monitoring.events.NO_EVENTS)
        sys.monitoring.register_callback(self._tool, sys.monitoring.events.PY_START, None)
        sys.monitoring.free_tool_id(self._tool)

    def functions(self) -> set[str]:
        """Return the names of the code that was called, including lambdas and class bodies."""
        names = set()
        for path, name in sorted(self._called):
            file = path.replace("\\", "/")
            if file.startswith(self._prefix):
                names.add(f"{file.removeprefix(self._prefix)}:{name.replace('.<locals>', '')}")
        return names


@dataclass(frozen=True, slots=True)
class FunctionCoverage:
    """Divides the defined functions into those that ran, ran only on import, and did not run."""

    defined: Set[str]
    called: Set[str]
    called_on_import: Set[str] = frozenset()

    @property
    def run(self) -> int:
        return len(self.defined & self.called)

    @property
    def import_only(self) -> list[str]:
        return sorted((self.defined & self.called_on_import) - self.called)

    @property
    def missed(self) -> list[str]:
        return sorted(self.defined - self.called - self.called_on_import)

    def plain(self) -> dict[str, Any]:
        """Return the results as JSON-serializable values."""
        return {
            "functions": len(self.defined),
            "run": self.run,
            "import_only": self.import_only,
            "missed": self.missed,
        }

    def summary(self) -> str:
        """Return the counts as one line of text."""
        return (
            f"{self.run:,} of {len(self.defined):,} ran, {len(self.import_only):,} ran only on "
            f"import, {len(self.missed):,} did not run"
        )


def implemented_functions(sources: Mapping[str, str]) -> set[str]:
    """Return the names of the implemented functions. `sources` maps relative paths to text."""
    return {
        name
        for file, text in sources.items()
        for name in _qualified_names(ast.parse(text, file), f"{file}:")
    }


def _qualified_names(parent: ast.AST, prefix: str) -> Iterator[str]:
    for node in ast.iter_child_nodes(parent):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            if not isinstance(node, ast.ClassDef) and not _is_stub(node):
                yield prefix + node.name
            yield from _qualified_names(node, f"{prefix}{node.name}.")
        elif not isinstance(node, ast.expr):
            yield from _qualified_names(node, prefix)


def _is_stub(function: ast.FunctionDef | ast.AsyncFunctionDef) -> bool:
    """Return whether a function is abstract, an overload, or has an empty body."""
    if any(_last_name(decorator) in ABSTRACT_DECORATORS for decorator in function.decorator_list):
        return True
    return all(_is_placeholder(statement) for statement in function.body)


def _is_placeholder(statement: ast.stmt) -> bool:
    if isinstance(statement, ast.Raise) and statement.exc is not None:
        return _last_name(statement.exc) in ABSTRACT_ERRORS
    if isinstance(statement, ast.Expr):
        return isinstance(statement.value, ast.Constant)  # a docstring or `...`
    return isinstance(statement, ast.Pass)


def _last_name(expression: ast.expr) -> str:
    """Return "b" for the expressions `b`, `a.b` and `a.b(c)`."""
    return ast.unparse(expression).partition("(")[0].rpartition(".")[2]


def _print_functions_called_on_import() -> None:
    with CallRecorder(CORE) as calls:
        for module in walk_packages([CORE], "dynamo.core."):
            import_module(module.name)
    sys.stdout.write("\n".join(calls.functions()))


if __name__ == "__main__":
    _print_functions_called_on_import()
