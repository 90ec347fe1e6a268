"""List buckets, and describe their properties."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from dynamo.client.formatting import key_json
from dynamo.client.parsing import UNITS_S

Properties = Mapping[str, Any]

CONFLICTS = ("siblings", "newest")
# Option name -> field name in the protocol.
NAMES = {"conflicts": "conflicts", "type": "type", "r": "r", "w": "w", "ttl": "ttl_ms"}


def default_properties(name: bytes) -> Properties:
    return dict.fromkeys(NAMES.values()) | {"bucket": name.hex(), "conflicts": CONFLICTS[0]}


def properties_json(properties: Properties) -> dict[str, Any]:
    return {**properties, "bucket": key_json(bytes.fromhex(properties["bucket"]))}


def property_text(properties: Properties, field: str) -> str:
    value = properties[NAMES[field]]
    if value is None:
        return "–"
    return _ttl_text(value) if field == "ttl" else str(value)


def _ttl_text(ms: int) -> str:
    """Format a duration in option syntax: 30d, 36h, 1500ms."""
    fitting = [unit for unit, s in UNITS_S.items() if unit and not ms % round(s * 1000)]
    unit = max(fitting, key=lambda unit: UNITS_S[unit])
    return f"{ms // round(UNITS_S[unit] * 1000)}{unit}"


def describe_properties(properties: Properties) -> str:
    """Describe the non-default properties, such as "conflicts newest, ttl 30d"."""
    return ", ".join(
        f"{field} {property_text(properties, field)}"
        for field in NAMES
        if properties[NAMES[field]] not in (None, CONFLICTS[0])
    )
