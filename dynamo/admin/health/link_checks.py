"""Detect gray failures: slow nodes, and slow or lossy links.

The input is each node's probe statistics (see `links`). Absolute thresholds are not enough: with
five busy nodes on two cores, healthy round trips take 30 to 150 ms, and three times longer for the
busiest node. A finding must therefore be `OUTLIER_FACTOR` times worse than the rest of the ring.
Distance alone never triggers one:

- A node is stalling if it reports event loop lag, and either peers see high latency or loss or the
  lag is severe. Peers can miss periodic stalls, such as CPU throttling, because probes are periodic
  too.
- A node's network is slow if even its fastest recent responses are well above its historical
  minimum.
- A link is slow if it takes much longer than the route through a third node.
- A node that clients have avoided for `AVOIDED_MS` (see `core.cluster.outliers`) is slow too,
  unless it has always been that far from its peers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from statistics import fmean, median_low

from dynamo.admin import suggest
from dynamo.admin.health.findings import DEGRADED, CheckInput, Finding
from dynamo.admin.survey import Survey
from dynamo.core.base import reports
from dynamo.core.cluster.peer_history import MARGIN_MS

OUTLIER_FACTOR = 5
# Clients notice it, and a healthy disk or a garbage collection takes less.
SLOW_MS = 50
# Event loop lag that needs no confirmation by peers.
SEVERE_LAG_MS = 3 * SLOW_MS
# Where there is no third node to compare with.
SLOW_ABSOLUTE_MS = 200
# Detects a link that drops one frame in ten. Between healthy but overloaded nodes, one probe in
# twelve can be late enough to count as lost.
LOSS_RATIO, LOST_MIN = 0.125, 3
PROBES_MIN = 15  # enough to exclude the busy period after startup
UNANSWERED_MIN = 5
AVOIDED_MS = 10_000  # longer than two brief pauses can cause
# Bounds for large rings: observers per node, third nodes per link, and links examined.
OBSERVERS_MAX, DETOURS_MAX, LINKS_MAX = 50, 20, 1_000

SLOW_EFFECT = "all keys are readable and writable, but requests that need {} take longer"


class ProbeStats(reports.LinkStats):
    """Statistics of the probes from one node to another."""

    __slots__ = ()

    @property
    def has_enough_samples(self) -> bool:
        return self.probes >= PROBES_MIN and self.ms >= 0

    @property
    def share_lost(self) -> float:
        return self.lost / self.probes if self.lost >= LOST_MIN else 0.0


def probe_stats(survey: Survey, one: str, other: str) -> ProbeStats | None:
    """Return probe statistics, or None if `one` did not respond or has none."""
    fields = survey.replies[one]["links"].get(other) if one in survey.replies else None
    return ProbeStats(*fields[:6]) if fields else None


def _between(survey: Survey, one: str, other: str) -> list[ProbeStats]:
    """Return the statistics for each direction between two nodes that has enough samples."""
    pairs = ((one, other), (other, one))
    return [stats for pair in pairs if (stats := _usable_stats(survey, *pair)) is not None]


def _usable_stats(survey: Survey, one: str, other: str) -> ProbeStats | None:
    stats = probe_stats(survey, one, other)
    heard = one in survey.replies and survey.replies[one]["peers"].get(other, "down") != "down"
    return (
        stats
        if stats is not None and stats.has_enough_samples and heard and other in survey.replies
        else None
    )


def speed(inputs: CheckInput) -> Iterator[Finding]:
    """Nodes and links that are slow or lose messages."""
    survey = inputs.survey
    names = [*survey.replies]
    asking = min(len(names) - 1, OBSERVERS_MAX)
    columns = {}
    for at, name in enumerate(names):
        askers = (names + names)[at + 1 : at + 1 + asking]
        inbound = [each for one in askers if (each := _usable_stats(survey, one, name)) is not None]
        if inbound:
            columns[name] = inbound
    late = _lagging(survey)
    # Use a lower threshold for a node that reports event loop lag itself.
    stopped = _outliers(columns, lambda link: link.ms - link.least_ms, SLOW_MS / 2)
    stopped += [
        name for name, ms in late.items() if ms >= SEVERE_LAG_MS and _is_warmed_up(survey, name)
    ]
    stopped = [name for name in stopped if name in late]
    slow = _outliers(columns, lambda link: link.lately_ms - link.least_ms, SLOW_MS)
    lossy = _outliers(columns, lambda link: link.share_lost, LOSS_RATIO)
    degraded = {*stopped, *slow, *lossy}
    links = dict(_links(survey, [name for name in names if name not in degraded]))
    # Lag at either end explains a bad link.
    degraded.update(name for pair in links for name in pair if name in late)
    yield from (_slow_node(name, name in late) for name in names if name in degraded)
    for name, outlier in survey.outliers().items():
        if name not in degraded and outlier["for_ms"] >= AVOIDED_MS and _has_slowed(survey, name):
            degraded.add(name)
            yield Finding(
                f"clients avoid {name}",
                f"check the disk, CPU and network of {name} with iostat -x 1, vmstat 1 and "
                f"{suggest.command('links')}. Clients return to it when it recovers",
                level=DEGRADED,
                if_serving=SLOW_EFFECT.format(name),
                why=outlier["why"],
                nodes=(name,),
            )
    yield from (finding for pair, finding in links.items() if degraded.isdisjoint(pair))


def _has_slowed(survey: Survey, name: str) -> bool:
    """Whether a peer that still reaches a node has once had a short round trip to it."""
    inbound = [probe_stats(survey, one, name) for one in survey.replies]
    return any(x and 0 <= x.least_ms <= MARGIN_MS and not _stuck([x]) for x in inbound)


def _lagging(survey: Survey) -> dict[str, int]:
    """Return the event loop lag of the nodes that report much more of it than the others."""
    late = {name: reply["late_ms"] for name, reply in survey.replies.items()}
    return {
        name: ms
        for name, ms in late.items()
        if ms >= SLOW_MS
        and ms
        >= OUTLIER_FACTOR * median_low([x for other, x in late.items() if other != name] or [0])
    }


def _is_warmed_up(survey: Survey, name: str) -> bool:
    """Whether a node has run long enough that startup does not dominate its statistics."""
    return any(_usable_stats(survey, name, peer) for peer in survey.replies[name]["links"])


def _outliers(
    columns: dict[str, list[ProbeStats]], measure: Callable[[ProbeStats], float], floor: float
) -> list[str]:
    """Nodes that measure badly on average, and at least mildly for three in four observers.

    If only one observer sees a problem, the link is at fault rather than the node.
    """
    measurements = {name: [measure(each) for each in ways] for name, ways in columns.items()}
    middle = {name: median_low(values) for name, values in measurements.items()}
    outliers = []
    for name, values in measurements.items():
        most = sorted(values)[len(values) // 4]
        if fmean(values) >= floor and most >= floor / 3:
            others = [value for other, value in middle.items() if other != name]
            usual = median_low(others or [0])
            if fmean(values) >= OUTLIER_FACTOR * usual and most >= 2 * usual:
                outliers.append(name)
    return outliers


def _slow_node(name: str, late: bool) -> Finding:
    means = SLOW_EFFECT.format(name)
    if late:
        return Finding(
            f"{name} is slow: its process stalls repeatedly",
            f"run vmstat 1 on the machine of {name}: st is CPU steal and wa is I/O wait. "
            f"Until this is fixed, {suggest.command('node drain', name)} keeps clients off "
            "the node",
            level=DEGRADED,
            if_serving=means,
            nodes=(name,),
        )
    return Finding(
        f"{name} is slow for all peers: its responses are delayed or lost",
        f"check the network on the machine of {name}: ip -s link shows errors, and "
        f"{suggest.command('links')} shows round-trip times",
        level=DEGRADED,
        if_serving=means,
        nodes=(name,),
    )


def _links(survey: Survey, names: list[str]) -> Iterator[tuple[tuple[str, str], Finding]]:
    for one, other in islice(_suspect_links(survey, names), LINKS_MAX):
        both = _between(survey, one, other)
        if not both or is_one_way(survey, one, other):
            continue
        thirds = islice((name for name in names if name not in (one, other)), DETOURS_MAX)
        beside = [
            (near, far)
            for third in thirds
            if (near := _between(survey, one, third)) and (far := _between(survey, third, other))
        ]
        detours_ms = [_quickest(near) + _quickest(far) for near, far in beside]
        took_ms, longest_ms = _quickest(both), SLOW_ABSOLUTE_MS
        if detours_ms:
            longest_ms = max(SLOW_MS, OUTLIER_FACTOR * min(detours_ms))
        if not detours_ms or survey.ring.site_of(one) != survey.ring.site_of(other):
            took_ms -= min(each.least_ms for each in both)
        usual = median_low([_lost(near + far) for near, far in beside] or [0.0])
        if took_ms >= longest_ms:
            what = "is slow"
        elif _lost(both) >= max(LOSS_RATIO, OUTLIER_FACTOR * usual) or _stuck(both):
            what = "is losing messages"
        else:
            continue
        others = ", although other nodes reach both normally" if beside else ""
        finding = Finding(
            f"the link between {one} and {other} {what}{others}",
            f"check the network between them: run ping -c 100 from {one} to {other}, and "
            f"{suggest.command('links')}",
            level=DEGRADED,
            if_serving=SLOW_EFFECT.format("both"),
            nodes=(one, other),
        )
        yield (one, other), finding


def _suspect_links(survey: Survey, names: list[str]) -> Iterator[tuple[str, str]]:
    """Yield the pairs in which either node reports latency or loss."""
    place = {name: at for at, name in enumerate(names)}
    seen = set()
    for one in names:
        for other, fields in survey.replies[one]["links"].items():
            link = ProbeStats(*fields[:6])
            ill = (
                link.lately_ms >= SLOW_MS
                or link.lost >= LOST_MIN
                or link.unanswered >= UNANSWERED_MIN
            )
            if ill and other in place:
                pair = (one, other) if place[one] < place[other] else (other, one)
                if pair not in seen:
                    seen.add(pair)
                    yield pair


def _quickest(ways: list[ProbeStats]) -> int:
    return min(each.lately_ms for each in ways)


def _lost(ways: list[ProbeStats]) -> float:
    return sum(each.lost for each in ways) / sum(each.probes for each in ways)


def _stuck(ways: list[ProbeStats]) -> bool:
    """Whether recent probes all failed, as happens during TCP retransmission backoff."""
    return any(each.unanswered >= UNANSWERED_MIN for each in ways)


def is_one_way(survey: Survey, one: str, other: str) -> bool:
    """Whether the link between two nodes carries traffic in one direction at most."""
    replies = survey.replies
    if replies[one]["peers"].get(other) != "down" != replies[other]["peers"].get(one):
        return False
    both = probe_stats(survey, one, other), probe_stats(survey, other, one)
    return all(each is not None and each.unanswered >= UNANSWERED_MIN for each in both)
