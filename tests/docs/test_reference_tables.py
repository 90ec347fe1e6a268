"""The configuration reference and the tables of limits agree with the code."""

from __future__ import annotations

import pkgutil
import re
import tomllib
from pathlib import Path

import msgspec
import pytest

from dynamo.core.base.config import Config
from dynamo.core.cluster import access
from dynamo.core.cluster.membership_ops import Refusal
from dynamo.server import config
from tests.support.docs.pages import DOCS

pytestmark = pytest.mark.thorough

UNITS = {"KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}


def rows(page: str, heading: str) -> list[list[str]]:
    """Return the cells of all table rows under a second-level heading, without header rows."""
    section = (DOCS / page).read_text("utf-8").split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return [row.split(" | ") for row in re.findall(r"^\| (.*) \|$(?!\n\|-)", section, re.MULTILINE)]


def number(text: str) -> int:
    """Parse a quantity such as "1,024 bytes" or "4 MiB"."""
    match = re.fullmatch(r"([\d,]+)(?: (\w+))?", text)
    assert match, f"not a quantity: {text}"
    return int(match[1].replace(",", "")) * UNITS.get(match[2], 1)


def user_limits() -> list[tuple[str, int]]:
    """Return the limits on the page: its tables, and the advice on groups."""
    page = "reference/limits.md"
    tables = rows(page, "Hard limits") + rows(page, "Other limits")
    (advice,) = re.findall(r"should have at most ([\d,]+) rows", (DOCS / page).read_text("utf-8"))
    return [(row[0], number(row[1])) for row in [*tables, ["rows in a group (advisory)", advice]]]


SOURCES = tomllib.loads(Path(__file__).with_name("limit_sources.toml").read_text("utf-8"))
LIMITS = {name: (most, SOURCES.get(name, "")) for name, most in user_limits()}
SECTIONS = {f"[{name}]": kind for name, kind in config._SECTIONS.items()}
SECTIONS["[[members]]"] = config.MemberSection


@pytest.mark.parametrize("section", SECTIONS)
def test_every_setting_is_documented_with_its_default(section: str) -> None:
    documented = {
        name.strip("`"): text if text == "required" else tomllib.loads(f"x={text[1:-1]}")["x"]
        for name, text, _ in rows("reference/configuration.md", f"`{section}`")
    }
    kind = SECTIONS[section]
    required = {field.name: "required" for field in msgspec.structs.fields(kind) if field.required}
    assert documented == msgspec.structs.asdict(kind(**required))


def test_each_limit_has_a_source_and_is_listed_once() -> None:
    assert sorted(SOURCES) == sorted(name for name, _ in user_limits())
    assert len(LIMITS) == len(SOURCES)


@pytest.mark.parametrize(
    "limit", [name for name in LIMITS if not LIMITS[name][1].endswith("check")]
)
def test_a_documented_limit_equals_its_setting_or_constant(limit: str) -> None:
    documented, source = LIMITS[limit]
    module, _, name = source.rpartition(".")
    holder = pkgutil.resolve_name(f"dynamo.{module}") if module else Config()
    assert documented == getattr(holder, name)


def test_the_configuration_check_enforces_its_limits(tmp_path: Path) -> None:
    path = tmp_path / "n1.toml"
    path.write_text('[node]\nname = "n1"\n[cluster]\nseeds = ["127.0.0.1:7102"]\n')
    n, partitions, length = 255, 65_536, 64
    for variable, allowed, rejected in (
        ("DYNAMO_CLUSTER_N", n, n + 1),
        ("DYNAMO_CLUSTER_PARTITIONS", partitions, partitions * 2),
        ("DYNAMO_NODE_NAME", "x" * length, "x" * (length + 1)),
        ("DYNAMO_CLUSTER_NAME", "x" * length, "x" * (length + 1)),
    ):
        config.load(path, {variable: str(allowed)}, make=False)
        with pytest.raises(config.ConfigError):
            config.load(path, {variable: str(rejected)}, make=False)


def test_the_grant_check_enforces_the_documented_prefix_length() -> None:
    prefix = "x" * LIMITS["key prefix in a grant"][0]
    assert access._grants([["read", "carts", prefix]]) == (("read", "carts", prefix),)
    with pytest.raises(Refusal):
        access._grants([["read", "carts", prefix + "x"]])
