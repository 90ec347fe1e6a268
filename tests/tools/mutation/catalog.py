"""The mutants that mutmut generates for the `source_paths` in pyproject.toml."""

from __future__ import annotations

import ast
import functools
import hashlib
import json
from pathlib import Path

import libcst
import mutmut
from mutmut.configuration import config
from mutmut.mutation.file_mutation import Mutation, create_mutations

from tests.tools.mutation.mutant import Mutant


class Catalog:
    """Generating all mutants takes most of a minute, so their number is cached for each file."""

    def __init__(self, cache: Path) -> None:
        cache.mkdir(parents=True, exist_ok=True)
        self.functions: dict[str, int] = {}  # the number of mutants of each
        for directory in config().source_paths:
            for path in sorted(directory.rglob("*.py")):
                key = f"{mutmut.__version__} {path} {path.read_text('utf-8')}"
                file = cache / hashlib.sha256(key.encode()).hexdigest()
                if not file.exists():
                    _, mutations = generate(".".join(path.with_suffix("").parts))
                    file.write_text(json.dumps({x: len(mutations[x]) for x in mutations}))
                self.functions.update(json.loads(file.read_text()))

    def names(self) -> list[str]:
        return [f"{x}:{index + 1}" for x, count in self.functions.items() for index in range(count)]


def build_mutant(name: str) -> Mutant:
    function, _, number = name.rpartition(":")
    module, mutations = generate(function.partition(":")[0])
    mutation = mutations[function][int(number) - 1]
    original = mutation.contained_by_top_level_function
    mutated = original.deep_replace(mutation.original_node, mutation.mutated_node)
    return Mutant(
        function,
        int(number),
        statement_lines(module.code, mutation),
        module.code_for_node(original),
        module.code_for_node(mutated),
    )


@functools.cache
def generate(module_name: str) -> tuple[libcst.Module, dict[str, list[Mutation]]]:
    """Parse a module, and return it with the mutations of each function."""
    path = Path(*module_name.split(".")).with_suffix(".py")
    module, mutations, _, _ = create_mutations(str(path), path.read_text("utf-8"))
    names = function_names(module)
    by_function: dict[str, list[Mutation]] = {}
    for mutation in mutations:
        if name := names.get(mutation.contained_by_top_level_function):
            by_function.setdefault(f"{module_name}:{name}", []).append(mutation)
    return module, by_function


def function_names(module: libcst.Module) -> dict[libcst.FunctionDef, str]:
    names = {}
    for node in module.body:
        if isinstance(node, libcst.FunctionDef):
            names[node] = node.name.value
        elif isinstance(node, libcst.ClassDef):
            for method in node.body.body:
                if isinstance(method, libcst.FunctionDef):
                    names[method] = f"{node.name.value}.{method.name.value}"
    return names


def statement_lines(source: str, mutation: Mutation) -> range:
    """Return the lines from the start of the changed statement to the end of the change."""
    span = mutation.source_span
    enclosing = (
        node
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.stmt) and node.lineno <= span.start_line <= node.end_lineno
    )
    statement = max(enclosing, key=lambda node: node.lineno)
    is_default_argument = isinstance(statement, ast.FunctionDef)
    last = statement.end_lineno if is_default_argument else span.end_line
    return range(statement.lineno, last + 1)
