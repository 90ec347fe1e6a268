"""Every counter that is read by name is also written somewhere.

`stats` is a `Counter`, so a misspelt name reads as 0. Its metric would never rise, and a test that
expects 0 could not fail.
"""

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from bench.common import monitor
from dynamo.server.monitoring import metrics
from tests.support import ROOT

# Counters whose names are built at run time, other than from the reason of a `Malformed`.
COMPUTED = {"refused_shape", "refused_keys_of_peers", "refused_keys_of_clients"}
READ = re.compile(r"""stats(?:\[|\.get\()["'](\w+)["'](?:\](?! \+?= )|[,)])""")
REASON = re.compile(r'(?:Malformed\(.*reason=|_reject_frame\(\s*\S+, )"(\w+)"')


@cache
def sources(folder: str) -> dict[Path, str]:
    return {path: path.read_text("utf-8") for path in sorted((ROOT / folder).rglob("*.py"))}


def written_in(source: str) -> Iterator[str]:
    for subscript in re.findall(r"(?:stats|events)\[(.*)\] \+?= ", source):
        key = ast.parse(subscript, mode="eval").body
        choices = [key.body, key.orelse] if isinstance(key, ast.IfExp) else [key]
        yield from (choice.value for choice in choices if isinstance(choice, ast.Constant))
    yield from (f"refused_{reason}" for reason in REASON.findall(source))


@cache
def written(*packages: str) -> set[str]:
    texts = [text for package in packages for text in sources(package).values()]
    return COMPUTED | {name for text in texts for name in written_in(text)}


def test_each_exported_counter_is_written_by_a_node() -> None:
    exported = {key for key, _ in metrics.COUNTERS.values()}
    exported |= {f"refused_{reason}" for reason in metrics.REJECT_REASONS}
    exported |= set(monitor.COUNTERS)
    assert exported - written("dynamo/core", "dynamo/server") == set()


def test_each_reason_for_a_refusal_is_exported() -> None:
    counted = {x for x in written("dynamo/core", "dynamo/server") if x.startswith("refused_")}
    assert counted == {f"refused_{reason}" for reason in metrics.REJECT_REASONS}


@pytest.mark.parametrize("folder", ["dynamo", "bench", "tests"])
def test_each_counter_that_is_read_is_written(folder: str) -> None:
    unknown = [
        f"{path.relative_to(ROOT)}: {name}"
        for path, text in sources(folder).items()
        for name in READ.findall(text)
        if name not in written("dynamo") and path.name != Path(__file__).name
    ]
    assert unknown == []


def test_reads_and_writes_are_told_apart() -> None:
    source = """
        self.stats["hits" if found else "misses"] += 1
        self.stats["size"] = self.stats["hist"] + stats.get("mises", 0)
    """
    assert sorted(written_in(source)) == ["hits", "misses", "size"]
    assert READ.findall(source) == ["hist", "mises"]
