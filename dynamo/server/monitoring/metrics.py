"""Node metrics, named according to Prometheus conventions.

    STATUS metrics     {"node", "version", "ready", "why", "metrics": [family, ...]}
    family             [name, kind, help, samples], kind: counter, gauge or histogram
    sample             [labels, value]; for a histogram [labels, [[upper bound, count], ...], sum]

All values are local. They are collected between two steps, at most once per second, which takes
about half a millisecond.

Label cardinality is bounded, so a large ring does not produce a series per pair of nodes. Counters
are exported from 0, so that a rate includes their first event.
"""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from itertools import permutations
from pathlib import Path
from typing import Any
from zlib import crc32

from dynamo.core.base import reports
from dynamo.core.base.messages import EMPTY, FILLING
from dynamo.core.node import Node
from dynamo.core.version import VERSION
from dynamo.server.clock import monotonic_ms
from dynamo.server.config import Settings
from dynamo.server.monitoring.timing import BOUNDS_MS, Histogram, RequestStats
from dynamo.server.snapshots import last_backup

Family = tuple[str, str, str, list[list[Any]]]

CACHE_S = 1.0
# Maximum hint targets, or nodes blocking a purge, that are named. The rest are summed.
NAMED_MAX = 20
OTHERS = "others"
STATES = ("up", "suspect", "down")
# Reasons for rejecting frames or requests, as counted by the loop, the guard and the core.
REJECT_REASONS = (
    "short",
    "foreign",
    "version",
    "checksum",
    "body",
    "cluster",
    "kind",
    "shape",
    "parts",
    "stranger",
    "of_strangers",
    "own_name",
    "names",
    "keys_of_peers",
    "keys_of_clients",
    "requests",
)
# Counters of the core and the loop that are exported directly: name -> (stats key, help text).
COUNTERS = {
    "hints_created": ("hints_created", "Hints stored for unreachable replicas"),
    "hints_delivered": (
        "hints_delivered",
        "Hints delivered to their target replica and stored there",
    ),
    "hints_refused": (
        "hints_refused",
        "Hints refused because the hint window or size limit was reached",
    ),
    "put_ids_evicted": ("ids_evicted", "Put ids evicted at ids_max while they may be needed"),
    "resent_put_ids_evicted": (
        "resent_ids_evicted",
        "Ids of resent puts evicted at ids_max, whose replaced values may reappear",
    ),
    "read_repairs": ("read_repairs", "Stale replicas updated by read repair"),
    "repair_bytes": ("exchange_bytes", "Bytes of rows sent or received by anti-entropy"),
    "transfer_bytes": ("copied_bytes", "Bytes of rows received during rebalancing"),
    "overloaded": ("overloaded", "Requests rejected because the node was overloaded"),
    "over_budget": ("over_budget", "Requests refused because of pending_bytes_max"),
    "watches_refused": ("watches_refused", "Long polls rejected at the limit on watchers"),
    "expired": ("expired", "Messages dropped because they arrived after their deadline"),
    "frames_lost": ("frames_lost", "Frames that could not be sent to other nodes"),
    "ports_shut": (
        "ports_shut",
        "Times a port stopped accepting connections to conserve file descriptors",
    ),
    "background_reads": ("background_reads", "Uncached rows read in threads, on a slow disk"),
    "tombstones_collected": ("rows_collected", "Tombstones and expired keys that were purged"),
    "damaged_records": ("records_corrupt", "Records that failed their checksum when read"),
    "unreadable_ranges": ("ranges_lost", "Key ranges lost because they were unreadable on disk"),
}


@cache
def build_fingerprint() -> str:
    """A fingerprint of the installed source code.

    Unlike the version, it distinguishes checkouts between two releases.
    """
    root = Path(__file__).parents[2]
    checksum = 0
    for part in ("core", "server", "storage"):
        for path in sorted((root / part).rglob("*.py")):
            checksum = crc32(path.read_bytes(), crc32(path.name.encode(), checksum))
    return f"{checksum:08x}"


class NodeMetrics:
    """Collects the metrics of one node."""

    def __init__(
        self, settings: Settings, node: Node, timing: RequestStats, store: object = None
    ) -> None:
        self._store = store
        self._settings = settings
        self._node = node
        self._timing = timing
        self._began_s = time.time()
        self._taken_s = -CACHE_S
        self._report: reports.Metrics | None = None

    def report(self) -> reports.Metrics:
        """Return readiness, the reason if not ready, and all metrics, up to a second old."""
        now_s = time.monotonic()
        if self._report is None or now_s - self._taken_s >= CACHE_S:
            self._taken_s = now_s
            status = self._node.components.inspection.status()
            why = self._not_ready_reason(status)
            self._report = {
                "node": self._settings.name,
                "version": VERSION,
                "ready": not why,
                "why": why,
                "metrics": [*self._families(status, not why), self._site_lag()],
            }
        else:  # the cached bound could be too low
            self._report["metrics"][-1] = self._site_lag()
        return self._report

    def _not_ready_reason(self, status: reports.Status) -> str:
        closed = self._node.cluster.closed
        if closed is not None:
            _, reason = closed
            return reason
        if not status["ready"]:
            return f"{self._settings.name} is still syncing with the other replicas"
        return ""

    def _families(self, status: reports.Status, ready: bool) -> Iterable[Family]:
        settings = self._settings
        labels = {"node": settings.name, "cluster": settings.cluster.name}
        labels |= {"version": VERSION, "durability": settings.durability}
        labels |= {"door": settings.auth_mode}
        yield _gauge("node_info", "Node identity and settings as labels; always 1", [[labels, 1]])
        yield _gauge(
            "ready",
            "1 if the node is serving requests and counts toward all read quorums",
            int(ready),
        )
        text = "Boot counter of the node; never decreases, and can increase while it is running"
        yield _gauge("boot_number", text, status["boot"])
        text = "1 while a rotation of the ring's secret is unfinished, so two secrets are valid"
        yield _gauge("secret_rotating", text, int(bool(status.get("rotating"))))
        text = "1 if a change to this node's files would stop its next start"
        yield _gauge("restart_blocked", text, int(bool(status.get("start_problem"))))
        yield from self._requests(status)
        yield from _hints(status, self._node.hints.oldest())
        yield from self._replicas(status)
        yield from _tombstones(status["deleted"])
        yield from self._ring(status)
        clocks = self._node.detector.clocks
        ahead_ms = clocks.ahead_ms(self._node.turn.now_ms, status["wall_ms"])
        text = "Offset of this node's clock from the ring's median; positive if ahead"
        yield _gauge("clock_ahead_seconds", text, [] if ahead_ms is None else ahead_ms / 1000)
        stats = self._node.stats
        refused = [[{"reason": reason}, stats[f"refused_{reason}"]] for reason in REJECT_REASONS]
        yield _counter("refused_frames", "Frames and connections refused, by reason", refused)
        for name, (key, text) in COUNTERS.items():
            yield _counter(name, text, stats[key])
        yield from _disk(settings.data_dir)
        yield from _disk_forecast(status)
        text = "Typical duration of a read that waits for the disk; 0 while reads are fast"
        yield _gauge("slow_read_seconds", text, _slow_read_us(self._store) / 1e6)
        yield from _process_limits(status)
        yield from _process(self._began_s)

    def _requests(self, status: reports.Status) -> Iterable[Family]:
        timing = self._timing
        counts = [
            [{"kind": kind, "outcome": outcome}, count]
            for (kind, outcome), count in timing.outcomes().items()
        ]
        yield _counter(
            "requests", "Client requests completed by this node, by kind and outcome", counts
        )
        samples = [
            _histogram_sample({"kind": kind}, histogram)
            for kind, histogram in timing.durations().items()
        ]
        text = "Latency from sending a request to its response, sampled every 16th request"
        yield "dynamo_request_duration_seconds", "histogram", text, samples
        text = "Duration of event loop iterations: receive, handle and commit"
        yield (
            "dynamo_turn_duration_seconds",
            "histogram",
            text,
            [_histogram_sample({}, timing.turns)],
        )
        yield _gauge("requests_pending", "Requests in flight", status["pending"])
        text = "Bytes of requests and responses in flight, which pending_bytes_max limits"
        yield _gauge("requests_pending_bytes", text, self._node.budget.bytes_held)

    def _replicas(self, status: reports.Status) -> Iterable[Family]:
        exchange = self._node.components.exchange
        sums = exchange.peer_progress.totals(self._node.turn.now_ms)
        yield _gauge("keys", "Keys stored on this node, including tombstones", status["keys"])
        text = "Keys stored on this node with unresolved siblings, whose reads raise ConflictError"
        yield _gauge("conflicted_keys", text, status["conflicts"])
        text = "Longest time since a partition was verified as equal to another replica"
        yield _gauge("oldest_unverified_arc_age_seconds", text, sums["oldest_ms"] / 1000)
        text = "Keys that differed in the last anti-entropy run, in partitions not yet in sync"
        yield _gauge("differing_keys", text, sums["differed"])
        text = "Partitions for which this node does not yet count toward read quorums"
        yield _gauge("unsynced_arcs", text, len(exchange.sync_status.unsynced))
        text = "Corrupt keys that have not been repaired from another replica"
        yield _gauge("damaged_keys", text, status["corrupt"])
        text = "Keys lost from disk, by state: healing from replicas, or gone permanently"
        lost = [
            [{"state": "healing"}, _lost_keys(status["gaps"]["healing"])],
            [{"state": "gone"}, _lost_keys(status["gaps"]["gone"])],
        ]
        yield _gauge("lost_keys", text, lost)
        text = "Keys that this node has quarantined, and does not serve until they are restored"
        yield _gauge("quarantined_keys", text, status.get("set_aside", 0))
        backup_ms = last_backup.read(self._settings.data_dir)
        text = "Unix time of the last successful backup that included this node"
        yield _gauge("last_backup_timestamp_seconds", text, backup_ms / 1000 if backup_ms else [])

    def _site_lag(self) -> Family:
        """Return a sample for each pair of sites with replicas. JSON has no number for +Inf."""
        sites = [site for site in self._node.cluster.site_list() if site.state != EMPTY]
        bounds = (
            self._node.components.site_lag.report(monotonic_ms())["sites"] if len(sites) > 1 else {}
        )
        samples = []
        for source, target in permutations(sites, 2):
            ms = bounds.get(source.name, {}).get(target.name)
            value = "+Inf" if ms is None or target.state == FILLING else ms / 1000
            if source.state != FILLING and target.n:
                samples.append([{"source": source.name, "target": target.name}, value])
        text = "Upper bound on the age of writes from the source site that the target site lacks"
        return _gauge("site_lag_seconds", text, samples)

    def _ring(self, status: reports.Status) -> Iterable[Family]:
        states = list(status["peers"].values())
        peers = [[{"state": state}, states.count(state)] for state in STATES]
        yield _gauge("peers", "Other nodes, by their state in this node's failure detector", peers)
        yield from _links(status)
        avoided = {x: 1 for x in status["outliers"] if status["peers"].get(x) != "down"}
        text = "1 for each running node of this site that clients avoid because it is slow"
        yield _gauge("avoided_nodes", text, _top_samples("peer", avoided))
        yield _gauge(
            "ring_version",
            "Ring version; increases whenever partition ownership changes",
            status["ring"]["version"],
        )
        moving = self._node.components.inspection.transfers()["transfers"]
        waiting = sum(item["stalled"] for item in moving)
        counts = [[{"state": "moving"}, len(moving) - waiting], [{"state": "waiting"}, waiting]]
        yield _gauge(
            "transfers",
            "Partition transfers driven by this node, by state: moving or waiting",
            counts,
        )


def _links(status: reports.Status) -> Iterable[Family]:
    """Yield link metrics for each peer that is up, or only the worst value if there are many."""
    up = {
        name: reports.LinkStats(*stats)
        for name, stats in status["links"].items()
        if status["peers"][name] == "up"
    }
    trips = {name: link.ms / 1000 for name, link in up.items() if link.ms >= 0}
    text = "Typical round-trip time of recent probes to a peer"
    yield _gauge("probe_round_trip_seconds", text, _samples_or_max("peer", trips))
    lost = {name: round(link.lost / link.probes, 3) for name, link in up.items() if link.probes}
    text = "Fraction of recent probes to a peer that got a late response or none"
    yield _gauge("probes_lost_ratio", text, _samples_or_max("peer", lost))
    text = "Event loop lag in seconds, 75th percentile"
    yield _gauge("late_seconds", text, status["late_ms"] / 1000)


def _samples_or_max(label: str, values: dict[str, float]) -> list[list[Any]]:
    """Return a sample per name, or only the maximum if there are more than NAMED_MAX."""
    if len(values) > NAMED_MAX:
        return [[{label: OTHERS}, max(values.values())]]
    return [[{label: name}, value] for name, value in sorted(values.items())]


def _hints(status: reports.Status, since_wall_ms: dict[str, int]) -> Iterable[Family]:
    age_ms = status["wall_ms"] - min(since_wall_ms.values(), default=status["wall_ms"])
    text = "Upper bound on the age of the oldest pending hint"
    yield _gauge("oldest_hint_age_seconds", text, max(0, age_ms) / 1000)
    yield _gauge("hints", "Pending hints, by target replica", _top_samples("home", status["hints"]))
    yield _gauge(
        "hint_bytes",
        "Bytes of pending hints, by target replica",
        _top_samples("home", status["hint_bytes"]),
    )


def _top_samples(label: str, counts: dict[str, int]) -> list[list[Any]]:
    """Return a sample for each of the largest counts, and one for the sum of the rest."""
    ordered = sorted(counts.items(), key=lambda item: (-item[1], item[0]))
    samples: list[list[Any]] = [[{label: name}, count] for name, count in ordered[:NAMED_MAX]]
    return [*samples, [{label: OTHERS}, sum(count for _, count in ordered[NAMED_MAX:])]]


def _tombstones(deleted: reports.Tombstones) -> Iterable[Family]:
    keys = deleted["keys"]
    age_s = max(0.0, time.time() - deleted["since_wall_ms"] / 1000) if keys else 0
    yield _gauge(
        "tombstones", "Tombstones and expired keys that this node is responsible for purging", keys
    )
    yield _gauge(
        "oldest_tombstone_age_seconds",
        "Age of the oldest tombstone waiting to be purged",
        round(age_s, 3),
    )
    text = "1 for each node that is blocking the purge of tombstones"
    yield _gauge(
        "tombstones_kept_by", text, _top_samples("blocker", dict.fromkeys(deleted["kept_by"], 1))
    )


def _slow_read_us(store: object) -> float:
    # Windows cannot import the stores, and imports this module for `dynamo version`.
    from dynamo.storage.disk_store import DiskStore

    return store.read_speed.read_us if isinstance(store, DiskStore) else 0


def _disk(path: Path) -> Iterable[Family]:
    try:
        disk = shutil.disk_usage(path)
    except OSError:  # an in-memory node has no data directory
        return
    yield _gauge(
        "disk_free_bytes", "Free space on the file system of the data directory", disk.free
    )
    yield _gauge("disk_size_bytes", "Size of the file system of the data directory", disk.total)


def _disk_forecast(status: reports.Status) -> Iterable[Family]:
    disk = status["disk"]
    room: int | list[Any] = disk["room_bytes"] if disk else []
    text = "Free space that puts can use before the node rejects them to keep its reserve"
    yield _gauge("disk_room_bytes", text, room if status["writable"] else 0)
    left_ms = disk["full_in_ms"] if disk else None
    seconds: float | list[Any] = [] if left_ms is None else left_ms / 1000
    text = "Estimated time until the disk is full; absent unless it is filling steadily"
    yield _gauge("disk_full_in_seconds", text, seconds if status["writable"] else 0)


def _process_limits(status: reports.Status) -> Iterable[Family]:
    text = "File descriptors in use, relative to the number at which new clients are not accepted"
    yield _gauge("connection_limit_ratio", text, status.get("connection_limit_ratio", 0))
    text = "How long writing to the log has been blocking or failing"
    yield _gauge("log_blocked_seconds", text, status.get("log_blocked_ms", 0) / 1000)
    text = "Log lines dropped because the log was full or was not being read"
    yield _counter("log_lines_dropped", text, status.get("log_lines_dropped", 0))


def _process(began_s: float) -> Iterable[Family]:
    """Yield the standard Prometheus process metrics."""
    yield (
        "process_start_time_seconds",
        "gauge",
        "Start time of the process, in seconds since the Unix epoch",
        [[{}, began_s]],
    )
    yield "process_cpu_seconds", "counter", "User and system CPU time", [[{}, time.process_time()]]
    with suppress(OSError, ValueError, IndexError):
        pages = int(Path("/proc/self/statm").read_text().split()[1])
        memory = pages * os.sysconf("SC_PAGE_SIZE")
        yield "process_resident_memory_bytes", "gauge", "Resident memory", [[{}, memory]]
        yield "process_open_fds", "gauge", "Open file descriptors", [[{}, open_descriptors()]]
    yield (
        "process_max_fds",
        "gauge",
        "Maximum number of open file descriptors",
        [[{}, descriptor_limit()]],
    )


def open_descriptors() -> int:
    return len(os.listdir("/proc/self/fd"))


def descriptor_limit() -> int:
    """How many descriptors this process may have open."""
    import resource

    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


# --- families -------------------------------------------------------------------------------------


def _lost_keys(loss: reports.Loss) -> int:
    """Return the number of lost keys, or else an estimate, or else 1."""
    return max(1, loss.get("estimate", loss["keys"])) if loss["arcs"] else 0


def _gauge(name: str, text: str, value: Any) -> Family:
    return f"dynamo_{name}", "gauge", text, _samples(value)


def _counter(name: str, text: str, value: Any) -> Family:
    return f"dynamo_{name}", "counter", text, _samples(value)


def _samples(value: Any) -> list[list[Any]]:
    return value if isinstance(value, list) else [[{}, value]]


def _histogram_sample(labels: dict[str, str], histogram: Histogram) -> list[Any]:
    """Return a histogram sample with cumulative bucket counts."""
    total, buckets = 0, []
    for bound_ms, count in zip((*BOUNDS_MS, None), histogram.buckets, strict=True):
        total += count
        buckets.append([f"{bound_ms / 1000:g}" if bound_ms else "+Inf", total])
    return [labels, buckets, histogram.total_ms / 1000]


def version() -> str:
    """Return the package version."""
    return VERSION
