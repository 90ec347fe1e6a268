"""Reads result files."""

from __future__ import annotations

import json
from pathlib import Path

from dynamo.bench.results.summary import Json


def locate(path: str) -> Path:
    """Return the result file, given its own path or that of its folder."""
    return Path(path, "result.json") if Path(path).is_dir() else Path(path)


def read(path: str) -> Json:
    try:
        result = json.loads(locate(path).read_bytes())
    except OSError as error:
        raise ValueError(f"{path}: {error.strerror}") from None
    except ValueError:
        result = None
    if not isinstance(result, dict) or not result.keys() >= {"bench", "format"}:
        raise ValueError(f"{path} is not a benchmark result: use a file from --out or --json")
    return result


def flatten(results: list[Json]) -> list[Json]:
    """Replace each set of results, as from `run --levels`, with its members."""
    return [each for result in results for each in result.get("results", [result])]
