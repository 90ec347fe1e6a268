"""Writes the readable keys of offline stores as an export, for `dynamo salvage`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dynamo.admin.progress import Advance, ProgressCallback, start_step
from dynamo.core.values import dvv
from dynamo.operations.backups.keys import SalvageTotals, merged_keys
from dynamo.operations.backups.ring_identity import stored_ring
from dynamo.operations.backups.salvage import UnreadableData
from dynamo.operations.backups.stores import find_stores, open_stores, time_of_stores
from dynamo.operations.bulk.export_markers import ExportOrigin, MarkedOutput
from dynamo.operations.bulk.records import format_line

if TYPE_CHECKING:
    from dynamo.storage.salvage import SalvageReader


def salvage_keys(
    directory: Path,
    write: Callable[[bytes], Any],
    older: bool,
    aside: bool,
    progress: ProgressCallback,
) -> tuple[SalvageTotals, UnreadableData]:
    """Write an export line for each readable key of the stores in `directory`."""
    totals = SalvageTotals()
    with open_stores(find_stores(directory), None, older) as readers:
        advance = start_step(progress, "rows read", sum(each.count for each in readers.values()))
        output = MarkedOutput(write)
        for line in export_lines(readers, totals, aside, advance):
            output.write(line)
        missing = UnreadableData.of(readers, progress)
        origin = ExportOrigin(stored_ring(readers.values()))
        output.finish(totals.keys, missing.any or bool(totals.corrupt_keys), origin)
        totals.bytes += output.added_bytes
        return totals, missing


def export_lines(
    readers: Mapping[str, SalvageReader], totals: SalvageTotals, aside: bool, advance: Advance
) -> Iterator[bytes]:
    """Yield a line for every key with a value, reporting rows read to `advance`.

    Those of a backup are the keys that had a value when it was taken.
    """
    at_ms = time_of_stores([store.path for store in readers.values()])
    for full, values, context in merged_keys(readers, totals, aside, advance, at_ms):
        payloads, ends = [x[dvv.PAYLOAD] for x in values], [x[dvv.EXPIRES_MS] for x in values]
        line = format_line(full, payloads, context, ends, dvv.are_identical(values))
        totals.keys += 1
        totals.siblings += len(values)
        totals.bytes += len(line)
        yield line
