"""The output of `dynamo scan` and `dynamo range`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from dynamo.cli.common.shared import Shell
from dynamo.client.formatting import (
    entry_json,
    entry_text,
    key_json,
    key_text,
    sibling_texts,
    value_json,
    value_text,
)

if TYPE_CHECKING:
    from dynamo.client.calls.results import LiveEntry


class Listing:
    """Prints entries, or collects them for --json. Groups are named unless one was selected."""

    def __init__(self, shell: Shell, values: bool, all_buckets: bool = False) -> None:
        self._shell = shell
        self.all_buckets = all_buckets
        self.values = values
        self.count = 0
        self.keys: list[Any] = []
        self.entries: list[dict[str, Any]] = []

    def add(self, entry: LiveEntry[Any]) -> None:
        self.count += 1
        if not self._shell.json:
            self._shell.print(self._line(entry))
            return
        named = entry_json(entry.group, entry.key)
        if self.all_buckets:
            named = {"bucket": key_json(entry.bucket)} | named
        with_group = entry.group is not None and self._shell.group is None
        self.keys.append(named if with_group or self.all_buckets else named["key"])
        if self.values:
            siblings = [value_json(value) for value in entry.siblings]
            self.entries.append(named | {"siblings": siblings})

    def _line(self, entry: LiveEntry[Any]) -> str:
        if self._shell.group is None:
            key = entry_text(entry.group, entry.key)
        else:
            key = key_text(entry.key, grouped=True)
        if self.all_buckets:
            key = f"{key_text(entry.bucket)}  {key}"
        if not self.values:
            return key
        if entry.conflict:
            siblings = " | ".join(sibling_texts(entry.siblings))
            return f"{key}  {len(entry.siblings)} values: {siblings}"
        return f"{key}  {value_text(entry.siblings[0])}"

    def as_json(self) -> dict[str, Any]:
        return {"keys": self.keys, **({"entries": self.entries} if self.values else {})}
