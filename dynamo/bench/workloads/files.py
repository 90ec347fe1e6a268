"""Loads built-in workloads, workload files and files of sample records."""

from __future__ import annotations

import tomllib
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from dynamo.bench.workloads import ycsb
from dynamo.bench.workloads.definition import KINDS, VALUE_BYTES_MAX, Workload, WorkloadError
from dynamo.operations.bulk.formats import ReadOptions, open_records
from dynamo.osutil.textfile import EncodingError, decode_text
from dynamo.server.config import unknown_name_error

FOLDER = Path(__file__).parent
FILE_BYTES_MAX = 1 << 20
RECORDS_MAX, RECORDS_BYTES_MAX = 100_000, 64 << 20  # every worker keeps the sample in memory
_TOP = ("title", "about", "not_offered", "adds", "any_replica")
_SECTIONS = {
    "mix": KINDS,
    "keys": (
        *("count", "chooser", "theta", "hot_keys", "hot_ops", "ycsb", "growth"),
        *("scan_min", "scan_max"),
    ),
    "values": ("bytes",),
}


def names() -> list[str]:
    """Return the names of the built-in workloads."""
    return sorted(path.stem for path in FOLDER.glob("*.toml"))


def load(name: str) -> Workload:
    """Load a built-in workload, a .toml file or a YCSB property file."""
    path = FOLDER / f"{name}.toml" if name in names() else Path(name)
    try:
        with path.open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
        if len(data) > FILE_BYTES_MAX:
            raise WorkloadError(f"{name} is too large for a workload. For data, use --records")
        text = decode_text(data)
    except FileNotFoundError:
        raise WorkloadError(unknown_name_error("workload or file", name, names())) from None
    except (OSError, EncodingError) as error:
        raise WorkloadError(f"cannot read workload {name}: {error}") from None
    return (parse if path.suffix.lower() == ".toml" else ycsb.parse)(path.stem, text)


def parse(name: str, text: str) -> Workload:
    """Parse a workload in TOML."""
    try:
        data = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise WorkloadError(f"workload {name}: invalid TOML: {error}") from None

    def checked(section: str, given: object, known: tuple[str, ...]) -> dict[str, Any]:
        if not isinstance(given, dict):
            raise WorkloadError(f"workload {name}: {section} must be a [{section}] section")
        for word in given:
            if word not in known:
                raise WorkloadError(
                    f"workload {name}: {unknown_name_error('setting', word, list(known))}"
                )
        return given

    checked("", data, (*_TOP, *_SECTIONS))
    mix, keys, values = (checked(s, data.pop(s, {}), known) for s, known in _SECTIONS.items())
    size: Any = values.get("bytes", Workload.value_bytes)
    low, high = size if isinstance(size, list) and len(size) == 2 and size[1] else (size, 0)
    title, about = str(data.pop("title", name)), str(data.pop("about", ""))
    data |= keys | {"value_bytes": low, "value_bytes_max": high}
    return Workload(name, title, about, tuple(mix.items()), **data)


def with_records(workload: Workload, file: str, options: ReadOptions | None = None) -> Workload:
    """Return a workload whose values are the file's records, encoded as compact JSON."""
    records: list[bytes] = []
    total, warnings = 0, workload.warnings
    with open_records(file, options) as rows:
        for row in rows:
            if len(records) >= RECORDS_MAX or total >= RECORDS_BYTES_MAX:
                warnings += (f"Only the first {len(records):,} records of {file} are used.",)
                break
            where = f"{file}, line {row.line:,}"
            if row.problem:
                raise WorkloadError(": ".join(filter(None, (where, row.problem, row.warning))))
            if row.warning and warnings == workload.warnings:
                warnings += (f"{where}: {row.warning}",)
            records.append(msgspec.json.encode(row.value))
            total += len(records[-1])
            if len(records[-1]) > VALUE_BYTES_MAX:
                raise WorkloadError(f"{where}: the record exceeds {VALUE_BYTES_MAX:,} bytes")
    if not records:
        raise WorkloadError(f"{file} contains no records")
    sized = workload.changed(None, min(map(len, records)), max(map(len, records)))
    return replace(sized, records=tuple(records), warnings=warnings)
