"""A mutant is a changed copy of one function. It is applied in memory, never to a file."""

from __future__ import annotations

import difflib
import hashlib
import inspect
import pkgutil
import sys
import textwrap
from collections.abc import Iterable
from dataclasses import dataclass
from types import FunctionType


@dataclass(frozen=True)
class Mutant:
    function: str  # "package.module:Class.method"
    number: int  # among the mutants of that function
    lines: range  # the lines of the module that a test must run to reach the change
    original: str  # the source of the function, without indentation
    mutated: str

    @property
    def name(self) -> str:
        return f"{self.function}:{self.number}"

    @property
    def module(self) -> str:
        return self.function.partition(":")[0]

    def diff(self) -> str:
        lines = difflib.unified_diff(self.original.splitlines(), self.mutated.splitlines(), n=2)
        return "\n".join(line.rstrip() for line in list(lines)[3:])

    def apply(self) -> None:
        """Replace the code of the function object, so that every reference to it is affected."""
        *classes, name = self.function.partition(":")[2].split(".")
        source = self.mutated
        if classes:  # for `super()` and private names
            source = f"class {classes[0]}:\n{textwrap.indent(source, '    ')}"
        function = resolve(self.function)
        scope: dict = {}
        exec(f"from __future__ import annotations\n{source}", vars(sys.modules[self.module]), scope)
        changed = inspect.unwrap(vars(scope[classes[0]])[name] if classes else scope[name])
        function.__code__ = changed.__code__
        function.__defaults__ = changed.__defaults__
        function.__kwdefaults__ = changed.__kwdefaults__


def resolve(function: str) -> FunctionType:
    target = pkgutil.resolve_name(function)
    return getattr(target, "__func__", target)  # a class method is bound


def sample(names: Iterable[str], seed: int, size: int) -> list[str]:
    """Draw a uniform sample, in which a change to one function does not replace other mutants."""
    return sorted(names, key=lambda name: hashlib.sha256(f"{seed} {name}".encode()).digest())[:size]
