"""What a node tells of itself in figures, named as Prometheus wants them.

    STATUS metrics     {"node", "version", "ready", "why", "metrics": [family, ...]}
    family             [name, kind, help, samples], kind: counter, gauge or histogram
    sample             [labels, value]; of a histogram [labels, [[upper bound, count], ...], sum]

Everything is counted anyway, or looked up at once; nothing is asked of others. Taken between two
steps, at most once a second however many ask, in about half a millisecond.

Labels are few and their values bounded: whoever runs a thousand nodes must not get a series per
pair of them. A counter that has not counted yet is there all the same, as 0, so that a rate of it
begins with its first event.
"""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any
from zlib import crc32

from dynamo import sources
from dynamo.core.node import Node
from dynamo.core.version import VERSION
from dynamo.server.config import Settings
from dynamo.server.timing import BOUNDS_MS, Durations, Timing

Family = tuple[str, str, str, list[list[Any]]]

FRESH_S = 1.0
# Homes that hints wait for, and nodes that keep tombstones, by name; the others are added up.
NAMED_MAX = 20
OTHERS = "others"
STATES = ("up", "suspect", "down")
# Why frames or requests were refused, as the loop, the guard and the core count them.
REFUSALS = (
    "short", "foreign", "version", "checksum", "body", "cluster", "kind", "shape", "parts",
    "stranger", "of_strangers", "own_name", "names", "keys_of_peers", "keys_of_clients", "requests",
)  # fmt: skip
# Counters of the core and the loop that stand for themselves: name -> where it counts, and help.
COUNTERS = {
    "hints_created": ("hints_created", "Hints taken for nodes that were away"),
    "hints_delivered": ("hints_delivered", "Hints that their homes have on disk"),
    "hints_refused": ("hints_refused", "Hints refused: the window or the byte cap was reached"),
    "read_repairs": ("read_repairs", "Owners that a read brought up to date"),
    "repair_bytes": ("exchange_bytes", "Bytes of rows that comparing brought here or gave away"),
    "transfer_bytes": ("copied_bytes", "Bytes of rows copied here because owners changed"),
    "overloaded": ("overloaded", "Requests shed because too many were under way"),
    "expired": ("expired", "Messages that came too late for anybody to wait for an answer"),
    "frames_lost": ("frames_lost", "Frames to other nodes that could not be handed over"),
    "ports_shut": ("ports_shut", "Times that a port took no more connections for a while"),
    "tombstones_collected": ("rows_collected", "Deleted and expired keys that were erased"),
    "damaged_records": ("records_corrupt", "Records that failed their checksum when read"),
    "unreadable_ranges": ("ranges_lost", "Ranges of rows that the disk could not read, and lost"),
}


def build() -> str:
    """Which program nodes run here: two that differ in a line differ in this.

    Versions tell releases apart, and not what lies in a checkout between two of them. One with
    compiled modules says so at the end.
    """
    root = Path(__file__).parent.parent
    found = 0
    for part in ("core", "server", "storage"):
        for path in sorted((root / part).rglob("*.py")):
            found = crc32(path.read_bytes(), crc32(path.name.encode(), found))
    return f"{found:08x}-compiled" if sources.compiled() else f"{found:08x}"


class Figures:
    """All families of one node."""

    def __init__(self, settings: Settings, node: Node, timing: Timing) -> None:
        self._settings = settings
        self._node = node
        self._timing = timing
        node.inspection.build = build()
        self._began_s = time.time()
        self._taken_s = -FRESH_S
        self._report: dict[str, Any] = {}

    def report(self) -> dict[str, Any]:
        """Whether the node serves, why not, and all figures; up to a second old."""
        now_s = time.monotonic()
        if now_s - self._taken_s >= FRESH_S:
            self._taken_s = now_s
            status = self._node.inspection.status()
            why = self._why_not(status)
            self._report = {
                "node": self._settings.name,
                "version": VERSION,
                "ready": not why,
                "why": why,
                "metrics": list(self._families(status, not why)),
            }
        return self._report

    def _why_not(self, status: dict[str, Any]) -> str:
        closed = self._node.cluster.closed
        if closed is not None:
            return closed[1]
        if not status["ready"]:
            return f"{self._settings.name} is still comparing its rows with the other owners"
        return ""

    def _families(self, status: dict[str, Any], ready: bool) -> Iterable[Family]:
        settings = self._settings
        about = {"node": settings.name, "cluster": settings.cluster.name}
        about |= {"version": VERSION, "durability": settings.durability}
        about |= {"door": settings.door}
        yield _gauge("node_info", "Which node this is; always 1", [[about, 1]])
        yield _gauge("ready", "1 if the node serves, and counts in every read", int(ready))
        text = (
            "Number of this life of the node; it grows, also while the node runs, and never falls"
        )
        yield _gauge("boot_number", text, status["boot"])
        yield from self._requests(status)
        yield from _hints(status)
        yield from self._replicas(status)
        yield from _tombstones(status["deleted"])
        yield from self._ring(status)
        clocks = self._node.detector.clocks
        ahead_ms = clocks.ahead_ms(self._node.turn.now_ms, status["wall_ms"])
        text = "How far this node's clock is ahead of the median of the ring's clocks"
        yield _gauge("clock_ahead_seconds", text, [] if ahead_ms is None else ahead_ms / 1000)
        stats = self._node.stats
        refused = [[{"reason": reason}, stats[f"refused_{reason}"]] for reason in REFUSALS]
        yield _counter("refused_frames", "Frames and connections refused, by reason", refused)
        for name, (key, text) in COUNTERS.items():
            yield _counter(name, text, stats[key])
        yield from _disk(settings.data_dir)
        yield from _process(self._began_s)

    def _requests(self, status: dict[str, Any]) -> Iterable[Family]:
        timing = self._timing
        answers = [
            [{"kind": kind, "outcome": outcome}, count]
            for (kind, outcome), count in timing.outcomes().items()
        ]
        yield _counter("requests", "Requests of clients that this node answered", answers)
        spans = [_spans({"kind": kind}, found) for kind, found in timing.durations().items()]
        text = "From the sending of a request to its answer; every 16th is timed"
        yield "dynamo_request_duration_seconds", "histogram", text, spans
        text = "Turns of the node's loop: take in, handle, commit"
        yield "dynamo_turn_duration_seconds", "histogram", text, [_spans({}, timing.turns)]
        yield _gauge("requests_pending", "Requests under way", status["pending"])

    def _replicas(self, status: dict[str, Any]) -> Iterable[Family]:
        exchange = self._node.exchange
        sums = exchange.peer_progress.sums(self._node.turn.now_ms)
        yield _gauge("keys", "Keys that this node holds, deleted ones included", status["keys"])
        text = "Since when the arc that waits longest was not found equal with another owner"
        yield _gauge("oldest_unverified_arc_age_seconds", text, sums["oldest_ms"] / 1000)
        text = "Keys that differed when their arc was last compared, until it is found equal"
        yield _gauge("differing_keys", text, sums["differed"])
        text = "Arcs in which this node does not count toward R yet"
        yield _gauge("unsynced_arcs", text, len(exchange.sync_status.open))
        text = "Keys set aside as damaged, of which no good copy has come"
        yield _gauge("damaged_keys", text, status["corrupt"])
        text = "Keys that the disk has lost: other nodes bring them back, or nobody has them"
        lost = [[{"state": state}, gaps["keys"]] for state, gaps in status["gaps"].items()]
        yield _gauge("lost_keys", text, lost)

    def _ring(self, status: dict[str, Any]) -> Iterable[Family]:
        states = list(status["peers"].values())
        peers = [[{"state": state}, states.count(state)] for state in STATES]
        yield _gauge("peers", "Other nodes, by what this one thinks of them", peers)
        yield from _links(status)
        yield _gauge("ring_version", "Grows with every change of owners", status["ring"]["version"])
        moving = self._node.inspection.transfers()["transfers"]
        waiting = sum(item["stalled"] for item in moving)
        states = [[{"state": "moving"}, len(moving) - waiting], [{"state": "waiting"}, waiting]]
        yield _gauge("transfers", "Arcs that this node moves, and those that stand still", states)


def _links(status: dict[str, Any]) -> Iterable[Family]:
    """Of each node that is up, or of the worst one where there are many."""
    up = {name: told for name, told in status["links"].items() if status["peers"][name] == "up"}
    trips = {name: told[0] / 1000 for name, told in up.items() if told[0] >= 0}
    text = "Usual time from a probe of another node to its answer, of the latest ones"
    yield _gauge("probe_round_trip_seconds", text, _worst("peer", trips))
    lost = {name: round(told[3] / told[2], 3) for name, told in up.items() if told[2]}
    text = "Share of the latest probes of another node without an answer, or with a late one"
    yield _gauge("probes_lost_ratio", text, _worst("peer", lost))
    text = "How late this node comes to what is due, one time in four at least"
    yield _gauge("late_seconds", text, status["late_ms"] / 1000)


def _worst(label: str, values: dict[str, float]) -> list[list[Any]]:
    """One sample each, and a single one for all where there are more than may be named."""
    if len(values) > NAMED_MAX:
        return [[{label: OTHERS}, max(values.values())]]
    return [[{label: name}, value] for name, value in sorted(values.items())]


def _hints(status: dict[str, Any]) -> Iterable[Family]:
    yield _gauge("hints", "Hints kept for a node", _named("home", status["hints"]))
    yield _gauge(
        "hint_bytes", "Bytes of hints kept for a node", _named("home", status["hint_bytes"])
    )


def _named(label: str, counts: dict[str, int]) -> list[list[Any]]:
    """One sample for each of the largest, and one for all others."""
    ordered = sorted(counts.items(), key=lambda item: (-item[1], item[0]))
    samples: list[list[Any]] = [[{label: name}, count] for name, count in ordered[:NAMED_MAX]]
    return [*samples, [{label: OTHERS}, sum(count for _, count in ordered[NAMED_MAX:])]]


def _tombstones(deleted: dict[str, Any]) -> Iterable[Family]:
    keys = deleted["keys"]
    age_s = max(0.0, time.time() - deleted["since_wall_ms"] / 1000) if keys else 0
    yield _gauge("tombstones", "Deleted and expired keys that this node is to erase", keys)
    yield _gauge("oldest_tombstone_age_seconds", "Age of the oldest of them", round(age_s, 3))
    text = "1 for a node that keeps tombstones from being erased"
    yield _gauge(
        "tombstones_kept_by", text, _named("blocker", dict.fromkeys(deleted["kept_by"], 1))
    )


def _disk(path: Path) -> Iterable[Family]:
    try:
        disk = shutil.disk_usage(path)
    except OSError:  # a node that keeps everything in memory has none
        return
    yield _gauge("disk_free_bytes", "Free space where the node keeps its data", disk.free)
    yield _gauge("disk_size_bytes", "Size of that file system", disk.total)


def _process(began_s: float) -> Iterable[Family]:
    """What every Prometheus client tells of its process, under the names that all use."""
    yield "process_start_time_seconds", "gauge", "When it started, Unix time", [[{}, began_s]]
    yield "process_cpu_seconds", "counter", "User and system CPU time", [[{}, time.process_time()]]
    with suppress(OSError, ValueError, IndexError):
        pages = int(Path("/proc/self/statm").read_text().split()[1])
        memory = pages * os.sysconf("SC_PAGE_SIZE")
        yield "process_resident_memory_bytes", "gauge", "Resident memory", [[{}, memory]]
        yield "process_open_fds", "gauge", "Open descriptors", [[{}, open_descriptors()]]
    yield "process_max_fds", "gauge", "Descriptors that may be open", [[{}, descriptor_limit()]]


def open_descriptors() -> int:
    return len(os.listdir("/proc/self/fd"))


def descriptor_limit() -> int:
    """How many descriptors this process may have open."""
    import resource

    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


# --- families -------------------------------------------------------------------------------------


def _gauge(name: str, text: str, value: Any) -> Family:
    return f"dynamo_{name}", "gauge", text, _samples(value)


def _counter(name: str, text: str, value: Any) -> Family:
    return f"dynamo_{name}", "counter", text, _samples(value)


def _samples(value: Any) -> list[list[Any]]:
    return value if isinstance(value, list) else [[{}, value]]


def _spans(labels: dict[str, str], found: Durations) -> list[Any]:
    """A histogram counts, per upper bound, everything up to it."""
    total, buckets = 0, []
    for bound_ms, count in zip((*BOUNDS_MS, None), found.buckets, strict=True):
        total += count
        buckets.append([f"{bound_ms / 1000:g}" if bound_ms else "+Inf", total])
    return [labels, buckets, found.total_ms / 1000]


def version() -> str:
    """Return the package version."""
    return VERSION
