"""Client metrics for Prometheus: `REGISTRY.register(dynamo.Collector(shop=kv))`.

They are read from `metrics()` at scrape time. Names start with `dynamo_client_`, and histogram
buckets match those of the nodes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from dynamo.client.calls.view import View
from dynamo.client.errors import ConfigurationError
from dynamo.server.monitoring.exposition import Families, missing_dependency

Samples = list[list[Any]]
EVENTS = {
    "maybe_applied": "Writes that failed and may have been applied",
    "conflicts": "ConflictErrors raised to callers",
    "merges": "Conflicts resolved by a merge function",
    "retries": "Requests retried on another node",
    "retries_spared": "Retries skipped because nodes were overloaded",
    "hedges": "Slow reads that were also sent to another node",
    "lost": "Requests whose connection broke",
    "late": "Responses that arrived after their request had ended",
    "malformed": "Malformed frames and responses",
    "degraded": "Reads and writes that succeeded without a quorum, with always_available",
    "cache_hits": "Reads served from the cache, with cache=True",
    "cache_misses": "Reads that the cache passed to the node, with cache=True",
}
GAUGES = {
    "in_flight": "Requests in flight",
    "queued_bytes": "Bytes of keys and values in requests in flight",
    "cache_bytes": "Memory used by the cache, with cache=True",
}


class Collector:
    """A `prometheus_client` collector for one or more clients, labelled by their keyword names.

    Raises ConfigurationError if that package is not installed.
    """

    def __init__(self, **clients: View[Any]) -> None:
        if why := missing_dependency():
            raise ConfigurationError(why)
        if not clients:
            raise ConfigurationError("name the clients to collect from: Collector(shop=kv)")
        self._clients = clients

    def collect(self) -> Iterator[Any]:
        """Yield all metric families. Called by prometheus_client."""
        metrics = {name: client.metrics() for name, client in self._clients.items()}
        return Families(list(_families(metrics))).collect()


def _families(metrics: dict[str, dict[str, Any]]) -> Iterator[tuple[str, str, str, Samples]]:
    clients = metrics.items()
    yield from _requests("", [({"client": name}, metrics) for name, metrics in clients])
    by_bucket = [
        ({"client": name, "bucket": bucket}, counts)
        for name, metrics in clients
        for bucket, counts in metrics["by_bucket"].items()
    ]
    yield from _requests("bucket_", by_bucket)
    for kind, names in (("counter", EVENTS), ("gauge", GAUGES)):
        for event, about in names.items():
            samples: Samples = [[{"client": name}, x[event]] for name, x in clients if event in x]
            if samples:
                yield f"dynamo_client_{event}", kind, about, samples
    yield from _nodes(clients)


def _requests(
    prefix: str, sources: list[tuple[dict[str, str], dict[str, Any]]]
) -> Iterator[tuple[str, str, str, Samples]]:
    """Yield the families for the requests and latencies of clients, or of their buckets."""
    name, by = f"dynamo_client_{prefix}request", prefix.replace("_", ", ")
    requests = [
        [labels | {"kind": kind, "outcome": outcome}, count]
        for labels, metrics in sources
        for kind, outcomes in metrics["requests"].items()
        for outcome, count in outcomes.items()
    ]
    yield f"{name}s", "counter", f"Requests by {by}kind and outcome", requests
    latencies = [
        [labels | {"kind": kind}, _buckets(latency), latency["sum"]]
        for labels, metrics in sources
        for kind, latency in metrics["latency"].items()
        if latency["count"] or not prefix
    ]
    about = "Request latency by bucket" if prefix else "Request latency"
    yield f"{name}_seconds", "histogram", about, latencies


def _buckets(latency: dict[str, Any]) -> Samples:
    return [
        *([f"{bound:g}", count] for bound, count in latency["buckets"]),
        ["+Inf", latency["count"]],
    ]


def _nodes(
    clients: Iterable[tuple[str, dict[str, Any]]],
) -> Iterator[tuple[str, str, str, Samples]]:
    about = {
        "latency": ("latency_seconds", "Moving average of the node's response time"),
        "avoided": ("avoided", "1 while the client prefers other nodes to this one"),
    }
    for figure, (shown, text) in about.items():
        samples: Samples = [
            [{"client": name, "node": node}, float(health[figure])]
            for name, metrics in clients
            for node, health in metrics["nodes"].items()
        ]
        yield f"dynamo_client_node_{shown}", "gauge", text, samples
