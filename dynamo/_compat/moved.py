"""Resolves the module paths and top-level names of earlier releases, using `moved.toml`."""

from __future__ import annotations

import sys
import tomllib
from functools import cache, partial
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.resources import files
from importlib.util import find_spec
from types import CodeType, ModuleType
from typing import Any


@cache
def table() -> dict[str, dict[str, str]]:
    """Return the sections `modules` and `names`. Each maps an old path to the current one."""
    try:
        return tomllib.loads(files("dynamo._compat").joinpath("moved.toml").read_text("utf-8"))
    except FileNotFoundError:
        # A bundler may omit data files. Any `hasattr` on a module ends up here, and must not raise.
        return {"modules": {}, "names": {}}


def find_name(module: str, name: str) -> Any:
    """Return the successor of an old name of `module`, or raise AttributeError."""
    path = table()["names"].get(f"{module}.{name}")
    if path is None:
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    current_module, _, current_name = path.rpartition(".")
    return getattr(import_module(current_module), current_name)


def find_module(name: str) -> ModuleSpec | None:
    """Return the import spec for an old module path, or None if the path is unknown."""
    path = table()["modules"].get(name)
    current = None if path is None else find_spec(path)
    if current is None:
        return None
    is_package = current.submodule_search_locations is not None
    loader: Any = _PackageLoader(current.name) if is_package else _ModuleLoader(current.name)
    return ModuleSpec(name, loader, origin=current.origin, is_package=is_package)


class _ModuleLoader:
    """Returns the current module itself, so that both paths share their state and patches."""

    def __init__(self, path: str) -> None:
        self._path = path

    def create_module(self, spec: ModuleSpec) -> None:
        """Use the default module."""

    def exec_module(self, module: ModuleType) -> None:
        current = sys.modules[module.__name__] = import_module(self._path)
        vars(current).setdefault("__getattr__", partial(find_name, self._path))

    def get_code(self, name: str) -> CodeType | None:
        """Return the module's code, so that `python -m` accepts the old path."""
        spec = find_spec(self._path)
        loader: Any = spec and spec.loader
        code: CodeType | None = loader.get_code(self._path)
        return code


class _PackageLoader(_ModuleLoader):
    """Returns a proxy for the current package, with an empty search path.

    With the real search path, Python would load each submodule a second time under its old name.
    """

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = partial(_package_attribute, import_module(self._path))


def _package_attribute(package: ModuleType, name: str) -> Any:
    if hasattr(package, name):
        return getattr(package, name)
    return find_name(package.__name__, name)
