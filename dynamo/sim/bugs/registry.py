"""Registers named bugs and patches them into the production code.

    @bug("H1: a lost message is a lost write", "I12", "I9")
    def hint_erased_on_send(patcher: Patcher) -> None:
        patcher.set(HintDelivery, "_deliver", ...)

The function's docstring describes the bug. While injected, a bug replaces attributes of classes and
modules, and the originals are restored afterwards. Production code needs no hooks for this.
"""

from __future__ import annotations

import inspect
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from dynamo.sim.bugs.triggers import DEFAULT_TRIGGER, Trigger
from dynamo.sim.runs.profiles import PROFILES, short
from dynamo.sim.runs.scenario import Draw

_ABSENT = object()


class Patcher:
    """Patches attributes of classes and modules, and restores them."""

    def __init__(self) -> None:
        self._before: list[tuple[Any, str, Any]] = []

    def set(self, owner: Any, name: str, value: Any) -> None:
        """Set `owner.name` to `value` until `clear`. The attribute must already exist."""
        if not hasattr(owner, name):
            raise AttributeError(f"cannot inject the bug: {owner.__name__} has no {name}")
        theirs, ours = _parameters(getattr(owner, name)), _parameters(value)
        if theirs and ours and theirs != ours:
            raise TypeError(
                f"{owner.__name__}.{name} takes {theirs}, but its replacement takes {ours}"
            )
        # Read from the owner's dict, so that a static method is restored as one.
        self._before.append((owner, name, vars(owner).get(name, _ABSENT)))
        setattr(owner, name, value)

    def clear(self) -> None:
        """Restore all attributes in reverse order."""
        while self._before:
            owner, name, value = self._before.pop()
            if value is _ABSENT:
                delattr(owner, name)
            else:
                setattr(owner, name, value)


def _parameters(function: Any) -> list[str]:
    """Return a Python function's parameter names, or an empty list if it is variadic."""
    function = getattr(function, "__func__", function)  # unwrap a static method
    if not inspect.isfunction(function):
        return []
    taken = inspect.signature(function).parameters.values()
    return [] if any(one.kind is one.VAR_POSITIONAL for one in taken) else [x.name for x in taken]


Patch = Callable[[Patcher], None]

# A patch that no longer fits the code raises one of these, which proves nothing.
PATCH_ERRORS = ("AttributeError", "NameError", "TypeError", "UnboundLocalError")


class InjectedBug(NamedTuple):
    """An injectable bug. `source` names the rule that it breaks or where it has occurred."""

    name: str
    description: str
    source: str
    invariants: tuple[str, ...]  # invariants that may be the first to be violated
    patch: Patch
    twice: bool = False  # detected only by running a seed twice
    trigger: Trigger = DEFAULT_TRIGGER  # tailors a scenario to trigger this bug
    rare: bool = False  # ordinary seeds rarely trigger it, so always use the tailored scenario
    profile: str = ""  # the only profile that can trigger it; "" for any

    def profile_for(self, profile: str) -> str:
        """Return the profile to use for this bug, given the requested one."""
        return self.profile or profile

    def draw(self, seed: int, profile: str = "default") -> Draw:
        """Return the scenario that a seed runs when searching for this bug."""
        return self.tailored(seed) if self.rare else PROFILES[self.profile_for(profile)](seed)

    def tailored(self, seed: int) -> Draw:
        """Return a scenario tailored to trigger this bug."""
        return self.trigger(short(seed))

    def explains(self, number: str, text: str) -> bool:
        """Return whether a violation results from the bug itself rather than a faulty patch."""
        return number in self.invariants and not any(error in text for error in PATCH_ERRORS)

    @contextmanager
    def injected(self) -> Iterator[None]:
        """Inject the bug for the duration of a `with` block."""
        patcher = Patcher()
        try:
            self.patch(patcher)
            yield
        finally:
            patcher.clear()


class BugRegistry:
    """The injected bugs of one module, in definition order."""

    def __init__(self, profile: str = "") -> None:
        """`profile` is the profile in which to search for all of them, or "" for any."""
        self.entries: list[InjectedBug] = []
        self._profile = profile

    def __call__(
        self,
        source: str,
        *invariants: str,
        twice: bool = False,
        trigger: Trigger = DEFAULT_TRIGGER,
        rare: bool = False,
        profile: str = "",
    ) -> Callable[[Patch], Patch]:
        def register(patch: Patch) -> Patch:
            name = patch.__name__.replace("_", "-")
            description = " ".join((patch.__doc__ or "").split())
            self.entries.append(
                InjectedBug(
                    name,
                    description,
                    source,
                    invariants,
                    patch,
                    twice,
                    trigger,
                    rare,
                    profile or self._profile,
                )
            )
            return patch

        return register


class SameBytes(random.Random):
    """A generator whose bytes are always the same."""

    def randbytes(self, n: int) -> bytes:
        return bytes(n)
