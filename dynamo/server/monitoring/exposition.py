"""Formats the metrics from `metrics` as Prometheus text, using prometheus-client."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from importlib.util import find_spec
from typing import Any

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
INSTALL = "pip install 'dynamo-ring[metrics]'"


def missing_dependency() -> str:
    """An error message if prometheus-client is not installed, otherwise ""."""
    if find_spec("prometheus_client") is None:
        return f"metrics require prometheus-client. Run {INSTALL}"
    return ""


def aged(families: Sequence[Sequence[Any]], age_s: float) -> Sequence[Sequence[Any]]:
    """Add the age of cached metrics to the replication lag, which must never be too low."""
    return [
        (*family[:3], [[labels, float(value) + age_s] for labels, value in family[3]])
        if family[0] == "dynamo_site_lag_seconds"
        else family
        for family in families
    ]


def format_metrics(families: Sequence[Sequence[Any]]) -> str:
    """Format all metric families, each with its help text and type."""
    from prometheus_client.exposition import generate_latest

    written: bytes = generate_latest(Families(families))
    return written.decode()


class Families:
    """A prometheus-client collector for a fixed list of metric families."""

    def __init__(self, families: Sequence[Sequence[Any]]) -> None:
        self._families = families

    def collect(self) -> Iterator[Any]:
        for name, kind, help_text, samples in self._families:
            yield _metric(name, kind, help_text, samples)


def _metric(name: str, kind: str, help_text: str, samples: Sequence[Sequence[Any]]) -> Any:
    from prometheus_client import core

    labels = list(samples[0][0]) if samples else []
    if kind == "histogram":
        histogram = core.HistogramMetricFamily(name, help_text, labels=labels)
        for values, buckets, total in samples:
            histogram.add_metric(list(values.values()), buckets, total)
        return histogram
    family_class: Any = core.CounterMetricFamily if kind == "counter" else core.GaugeMetricFamily
    family = family_class(name, help_text, labels=labels)
    for values, value in samples:
        family.add_metric(list(values.values()), value)
    return family
