"""Formats the nodes' reports of partition transfers, for the CLI and the console."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from dynamo.client.formatting import duration_text, size_text
from dynamo.core.base import reports

PHASES = ("stable", "copying", "switched", "done")


def transfer_rows(replies: dict[str, reports.Transfers]) -> Iterator[tuple[Any, ...]]:
    """Format each transfer that has begun. Copies are first, because they take the longest."""
    items = [item for reply in replies.values() for item in reply["transfers"]]
    items = [item for item in items if item["what"] != "propose"]
    for item in sorted(items, key=lambda item: (item["what"], item["arc"])):
        sources = ", ".join(source for source in item["from"] if source != item["to"])
        yield (
            item["what"],
            f"{item['arc']:,}",
            f"{sources or '–'} → {item['to'] or '–'}",
            PHASES[item["phase"]] if 0 <= item["phase"] < len(PHASES) else str(item["phase"]),
            f"{item['rows']:,}" if item["rows"] else "–",
            size_text(item["bytes"]) if item["bytes"] else "–",
            duration_text(item["since_ms"] / 1000),
        )
