"""Regression files: a failing scenario, with everything needed to run it again.

`dynamo sim shrink` writes such a file and `dynamo sim replay` runs it, to diagnose a bug or to
report it. The test suite keeps none, because a change in the nodes or the simulator alters the run,
which then passes with or without the fix. A directed test covers the fix instead.

    {
      "violated": "I1",          the invariant that was originally violated
      "expected": "clean",       the result for `as_expected`: "clean", or an invariant id
      "sentence": "A put was lost when ...",
      "found": "dynamo sim run, seed 4711 at 334f3bd; 38,515 events shrunk to 1,204",
      "date": "2025-11-24",
      "digest": "",              optional digest of the failing run
      "plant": "",               an injected bug with which the scenario violates `violated`
      "draw": {...}              every field of `scenario.Draw`
    }

`replay` and `shrink` inject the bug in `plant`, unless `--bug` names another one.

All fields of the draw are written, so that changing a default does not change the run. An unknown
field is an error, because ignoring it could make the run pass for the wrong reason.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any

import msgspec

from dynamo.core.base.config import Config
from dynamo.sim.runs.simulation import Draw

CLEAN = "clean"
COLUMNS = 100
PURGING_PROFILES = ("deletes", "turnover", "groups", "expiry")


class RegressionFileError(ValueError):
    """An invalid regression file. The message says what is wrong and what is allowed."""


@dataclass(frozen=True, slots=True)
class Regression:
    """A scenario that violated an invariant, with its description."""

    violated: str
    sentence: str
    found: str
    date: str
    draw: Draw
    expected: str = CLEAN
    digest: str = ""
    plant: str = ""

    def as_expected(self, numbers: list[str]) -> bool:
        """Return whether these violated invariants match the file's expectation."""
        return not numbers if self.expected == CLEAN else self.expected in numbers


def plain(scenario: Draw) -> dict[str, Any]:
    """Convert a scenario to JSON types."""
    data: dict[str, Any] = msgspec.to_builtins(scenario)
    return data


def from_plain(given: object) -> Draw:
    """Convert JSON types back to a scenario. Raises ValueError if they are invalid."""
    if isinstance(given, Mapping):
        _nothing_unknown("draw", given, Draw)
        config = given.get("config")
        if isinstance(config, Mapping):
            _nothing_unknown("draw.config", config, Config)
        # In the files of 0.5.0 and earlier, the profile's name implies these fields.
        name = given.get("profile")
        given = {"buries": name in PURGING_PROFILES, "checks_handoff": name == "wan", **given}
    try:
        return msgspec.convert(given, Draw)
    except msgspec.ValidationError as error:
        raise RegressionFileError(f"the scenario is not valid for this version: {error}") from None


def _nothing_unknown(where: str, given: Mapping[str, Any], kind: type[Any]) -> None:
    known = [field.name for field in fields(kind)]
    unknown = [name for name in given if name not in known]
    if unknown:
        raise RegressionFileError(
            f"{where} has {', '.join(map(repr, unknown))}, which this version does not know; "
            f"it knows {', '.join(known)}"
        )


def write(regression: Regression) -> str:
    """Return the file's text: readable JSON with one fault per line."""
    header = {
        field.name: getattr(regression, field.name)
        for field in fields(Regression)
        if field.name != "draw"
    }
    return _pretty({**header, "draw": plain(regression.draw)}, "") + "\n"


def read(text: str, name: str = "the file") -> Regression:
    """Parse a regression file. Raises RegressionFileError, which names the file and the problem."""
    try:
        given = json.loads(text)
    except ValueError as error:
        raise RegressionFileError(f"{name} is not JSON: {error}") from None
    if not isinstance(given, dict) or "draw" not in given:
        raise RegressionFileError(
            f'{name} is not a regression file: it must be an object with "draw", "violated", '
            '"sentence", "found" and "date", as written by `dynamo sim shrink SEED --out FILE`'
        )
    try:
        _nothing_unknown("it", given, Regression)
        return msgspec.convert({**given, "draw": from_plain(given["draw"])}, Regression)
    except (RegressionFileError, msgspec.ValidationError) as error:
        raise RegressionFileError(f"{name} is not a regression file: {error}") from None


def _pretty(value: Any, indent: str) -> str:
    """Format JSON for reading: short fields share a line, and each row has its own."""
    flat = json.dumps(value, ensure_ascii=False)
    if not isinstance(value, dict | list | tuple) or len(indent) + len(flat) <= COLUMNS - 16:
        return flat
    inner = indent + "  "
    if isinstance(value, dict):
        items = [f"{json.dumps(key)}: {_pretty(item, inner)}" for key, item in value.items()]
        lines = _filled(items, inner) if indent else items
        return "{\n" + ",\n".join(inner + line for line in lines) + f"\n{indent}}}"
    rows = [inner + _pretty(item, inner) for item in value]
    return "[\n" + ",\n".join(rows) + f"\n{indent}]"


def _filled(items: list[str], indent: str) -> list[str]:
    """Join items into lines of at most COLUMNS. A longer item gets its own line."""
    lines: list[str] = []
    for item in items:
        last = lines[-1] if lines else "\n"
        if "\n" in last or "\n" in item or len(indent) + len(last) + len(item) + 3 > COLUMNS:
            lines.append(item)
        else:
            lines[-1] = f"{last}, {item}"
    return lines
