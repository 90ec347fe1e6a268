"""Chooses between compiled modules and their sources in a compiled install.

Python prefers compiled modules, which call each other without method lookup. Profilers, and code
that patches methods such as the simulator, need the sources. `prefer` selects them for the whole
process.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import cache
from importlib.machinery import (
    EXTENSION_SUFFIXES,
    SOURCE_SUFFIXES,
    ExtensionFileLoader,
    FileFinder,
    ModuleSpec,
    SourceFileLoader,
)

VARIABLE = "DYNAMO_COMPILED"  # "0": do without compiled modules; see also `deploy/builder.py`


def compiled() -> list[str]:
    """The compiled modules of this package that this process has imported."""
    suffixes = tuple(EXTENSION_SUFFIXES)
    return [
        name
        for name, module in sys.modules.copy().items()  # another thread may be importing
        if name.startswith("dynamo.") and str(getattr(module, "__file__", "")).endswith(suffixes)
    ]


def prefer() -> bool:
    """Import only sources from now on. Returns False if a compiled module is already loaded.

    The two cannot be mixed, because compiled modules depend on each other's memory layout.
    """
    if _Sources in sys.meta_path:
        return True
    if compiled():
        return False
    core = f"{__file__.rpartition('/')[0]}/core"
    if FileFinder(core, (ExtensionFileLoader, EXTENSION_SUFFIXES)).find_spec("node") is not None:
        sys.meta_path.insert(0, _Sources)
    return True


@cache
def _finder(folder: str) -> FileFinder:
    return FileFinder(folder, (SourceFileLoader, SOURCE_SUFFIXES))


class _Sources:
    """Finds modules of this package as sources; all that it does not find is left to Python."""

    @staticmethod
    def find_spec(
        name: str, path: Sequence[str] | None, target: object = None
    ) -> ModuleSpec | None:
        if not name.startswith("dynamo."):
            return None
        for folder in path or ():
            spec = _finder(folder).find_spec(name)
            if spec is not None and spec.loader is not None:
                return spec
        return None
