"""Convert the replies and findings of `dynamo doctor` for the page. Performs no I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import islice

from dynamo.admin import suggest
from dynamo.admin.changes import describe_change
from dynamo.admin.health import checks
from dynamo.admin.health.findings import LEVELS, CheckInput, Finding
from dynamo.admin.health.link_checks import SLOW_MS
from dynamo.admin.health.verdict import verdict
from dynamo.admin.links import link_summary
from dynamo.admin.membership import Membership
from dynamo.admin.site_lag import SiteLag
from dynamo.admin.status import describe_conflicts, status_json
from dynamo.admin.survey import Survey
from dynamo.admin.transfers import transfer_rows
from dynamo.client.formatting import natural_order
from dynamo.core.base import reports
from dynamo.core.base.messages import SERVING
from dynamo.frontends.console.history import RING, Point

MATRIX_NODES_MAX = 64
TRANSFERS_MAX = 50
LINK_CLASSES = {"self": "self", "unknown": "unknown", "down": "bad", "silent": "bad", "up": "good"}


@dataclass(frozen=True)
class Problem:
    """A finding, the check that produced it, and the current members among its nodes."""

    check: str
    nodes: tuple[str, ...]
    finding: Finding


def problems(inputs: CheckInput) -> list[Problem]:
    """Return all findings, worst first, worded for the page."""
    result = []
    for check, findings in checks.findings(_with_surveyed_hints(inputs)).items():
        for finding in findings:
            nodes = tuple(name for name in finding.nodes if name in inputs.survey.ring.nodes)
            if inputs.membership.running and finding.what == inputs.membership.change_text():
                # Its progress bar has the numbers.
                finding = finding._replace(what="a ring change is in progress")
            result.append(Problem(check, nodes, finding))
    return sorted(result, key=lambda problem: -LEVELS.index(problem.finding.level))


def _with_surveyed_hints(inputs: CheckInput) -> CheckInput:
    """Replace the counts of the later hints query with those that the rest of the page shows."""
    hints: dict[str, reports.Hints] = {}
    for name, reply in inputs.hints.items():
        counts = inputs.survey.replies[name]["hints"]
        queues = [x | {"count": counts[x["home"]]} for x in reply["hints"] if counts.get(x["home"])]
        hints[name] = reply | {"hints": queues}
    return inputs._replace(hints=hints)


def snapshot(
    inputs: CheckInput,
    current: list[Problem],
    metrics: Mapping[str, Point],
    lag: Sequence[SiteLag] = (),
) -> dict[str, object]:
    """Return the output of `dynamo status --json`, extended with what the page draws."""
    survey, health = inputs.survey, verdict(inputs)
    result = status_json(survey, inputs.membership, health, lag)
    for node in result["nodes"]:
        node["metrics"] = metrics.get(node["name"], Point())._asdict()
    under_replicated: set[int] = set()
    for index, (name, site) in enumerate(survey.by_site().items()):
        below = site.partitions_below(site.ring.n) if site.site_state == SERVING else []
        under_replicated.update(below)
        if name:
            segments = _segments(site, inputs.membership.moving_among(site.ring.nodes.keys()))
            result["sites"][index] |= {"segments": segments, "under_replicated": len(below)}
    return result | {
        "verdict": health.label.lower(),
        "findings": [x.finding.as_json() | {"check": x.check, "nodes": x.nodes} for x in current],
        "checks": [{"name": x.name, "fine": x.passed_text(inputs)} for x in checks.CHECKS],
        "metrics": metrics.get(RING, Point())._asdict(),
        "away": survey.unavailable,
        "conflicts": describe_conflicts(survey),
        "under_replicated": len(under_replicated),
        "segments": _segments(survey, inputs.membership.moving),
        "transfers": _copies(inputs.transfers),
        **_pending_changes(inputs.membership),
        "matrix": _matrix(survey, current),
    }


def _copies(replies: dict[str, reports.Transfers]) -> list[tuple[str, ...]]:
    """List the partitions whose data is being copied, without the other steps of the protocol."""
    copies = (
        (partition, nodes.removeprefix("– "), rows, size, elapsed)
        for action, partition, nodes, _, rows, size, elapsed in transfer_rows(replies)
        if action == "copy" and size != "–"
    )
    return list(islice(copies, TRANSFERS_MAX))


def _pending_changes(membership: Membership) -> dict[str, object]:
    """Describe the staged changes, and the nodes that have not joined."""
    staged = {x for change in membership.staged for x in (change["node"], change.get("by"))}
    unjoined = [
        {field: membership.members[name].get(field) for field in ("node", "address", "state")}
        | {"next": "" if name in staged else suggest.command("cluster join", name)}
        for name in membership.unjoined
    ]
    return {
        "staged": [*map(describe_change, membership.staged)],
        "staged_next": ", then ".join(map(suggest.command, ("cluster plan", "cluster commit"))),
        "unjoined": unjoined,
    }


def _segments(survey: Survey, moving_ids: list[int]) -> list[dict[str, object]]:
    """Divide the ring into segments of `count` partitions that have the same replicas."""
    moving = set(moving_ids)
    partitions = [
        (owners, partition in moving) for partition, owners in enumerate(survey.ring.owners)
    ]
    runs = sorted(Counter(partitions).items(), key=lambda run: [*map(natural_order, run[0][0])])
    return [{"owners": owners, "moving": moves, "count": count} for (owners, moves), count in runs]


def _matrix(survey: Survey, current: list[Problem]) -> dict[str, object]:
    """Return the cells of `dynamo links`. In a large ring, nodes with findings are preferred."""
    preferred = dict.fromkeys([*(name for x in current for name in x.nodes), *survey.ring.nodes])
    shown = {*islice(preferred, MATRIX_NODES_MAX)}
    names = [name for name in survey.names_by_site() if name in shown]
    rows = [[_cell(survey, source, target) for target in names] for source in names]
    return {"nodes": names, "rows": rows, "slow_ms": SLOW_MS}


def _cell(survey: Survey, source: str, target: str) -> tuple[str, str]:
    """Return a link's text and CSS class."""
    link = link_summary(survey, source, target)
    return link.text, "warn" if link.excess_ms >= SLOW_MS else LINK_CLASSES.get(link.state, "warn")
