"""Loads `_compat` when a program uses a module path or a top-level name of an earlier release.

Under pytest, it also keeps the package's modules from being compiled again.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from functools import cache, partial
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any

# A `__getattr__` stops CPython from caching the lookups in a module, and every request makes many
# in these three. Their old names, copied from the table, are defined in advance.
HOT_MODULES: dict[str, dict[str, str]] = {
    "dynamo.core.base.messages": {},
    "dynamo.core.cluster.ring": {
        "Register": "Ownership",
        "Table": "OwnershipTable",
        "arc_of": "partition_of",
        "arc_range": "partition_range",
    },
    "dynamo.core.values.dvv": {
        "MERGES": "CRDT",
        "Mintable": "ValueBuilder",
        "fading": "expiry_times",
        "has_merges": "has_crdt",
        "lost_ids": "newly_superseded",
        "overwritten": "overwrite_context",
        "shed": "drop_superseded",
        "standing": "not_superseded",
    },
}


def install(package: ModuleType) -> None:
    """Install the hooks for the `dynamo` package."""
    # Appended last, so that it only handles modules that no other finder provides.
    sys.meta_path.append(_MovedModuleFinder)
    if "pytest" in sys.modules:
        sys.meta_path.insert(0, _WithoutAssertionRewriting)
    package.__class__ = _Package


class _WithoutAssertionRewriting:
    """Finds the package's modules before pytest does, so that their installed bytecode is used.

    pytest rewrites every module of a distribution that has a plugin, even a disabled one.
    """

    @staticmethod
    def find_spec(
        name: str, path: Sequence[str] | None, target: object = None
    ) -> ModuleSpec | None:
        return PathFinder.find_spec(name, path) if name.startswith("dynamo.") else None


class _MovedModuleFinder:
    """Finds a module by its old path."""

    @staticmethod
    def find_spec(name: str, path: object, target: object = None) -> ModuleSpec | None:
        if not name.startswith("dynamo."):
            return None
        from dynamo._compat import moved

        return moved.find_module(name)


def _moved_name(module: str, name: str) -> Any:
    """A module's `__getattr__`, which finds a top-level name of an earlier release.

    A failed lookup imports nothing, because its caller may be iterating over `sys.modules`.
    """
    # The import system and `inspect` probe for special names.
    if name.startswith("__") or f'\n"{module}.{name}" = ' not in _table_text():
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    from dynamo._compat import moved

    return moved.find_name(module, name)


@cache
def _table_text() -> str:
    """Return the unparsed `moved.toml`, or "" if a bundler has omitted it."""
    loader: Any = __spec__.loader  # it can also read from a zip file
    try:
        path = os.path.join(os.path.dirname(__file__), "_compat", "moved.toml")
        return str(loader.get_data(path), "utf-8")
    except OSError, AttributeError:
        return ""


class _Package(ModuleType):
    """A package that makes the old names of each of its modules available.

    The import system assigns each loaded module to an attribute of its parent. This is the one step
    that source and compiled modules have in common.
    """

    def __setattr__(self, name: str, value: Any) -> None:
        super().__setattr__(name, value)
        if type(value) is not ModuleType or value.__name__ != f"{self.__name__}.{name}":
            return
        names = vars(value)
        if "__path__" in names:
            value.__class__ = _Package
            for child, module in list(names.items()):  # those that its `__init__` imported
                setattr(value, child, module)
        elif value.__name__ in HOT_MODULES:
            aliases = HOT_MODULES[value.__name__].items()
            names.update({old: names[new] for old, new in aliases})
        else:
            names.setdefault("__getattr__", partial(_moved_name, value.__name__))

    def __reduce__(self) -> Any:
        """Pickle by name, as cloudpickle does for ordinary modules."""
        return import_module, (self.__name__,)
