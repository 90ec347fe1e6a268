"""The input (`CheckInput`) and output (`Finding`) of health checks."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from dynamo.admin.buckets import BucketInfo
from dynamo.admin.membership import Membership
from dynamo.admin.survey import Survey
from dynamo.client.formatting import duration_text
from dynamo.core.base import reports

HEALTHY, CHANGING, RECOVERING = "healthy", "changing", "recovering"
DEGRADED, CRITICAL = "degraded", "critical"
LEVELS = (HEALTHY, CHANGING, RECOVERING, DEGRADED, CRITICAL)

WAIT_COMMAND = "dynamo health --wait 60s"
ALL_SERVED = "all keys are readable and writable"


class Finding(NamedTuple):
    """A problem (`what`), its remedy (`fix`), and its effect on requests (`effect`).

    The duration is kept in `since_s` so that `what` is stable between polls. `transient` marks a
    transient problem, and `why` gives the cause if it is known. `nodes` are the nodes that the
    problem is about; it is empty for a problem of the ring as a whole. `if_serving` replaces
    `effect` if the sites of those nodes can serve every key; only it may claim that they can.
    `is_urgent` marks a warning that `status` and `health` show, although it has no effect yet.
    """

    what: str
    fix: str
    effect: str = ""
    level: str = HEALTHY
    transient: bool = False
    since_s: float | None = None
    why: str = ""
    nodes: tuple[str, ...] = ()
    if_serving: str = ""
    is_urgent: bool = False

    @property
    def message(self) -> str:
        since = f" for {duration_text(self.since_s)}" if self.since_s else ""
        return self.what + since + (f": {self.why}" if self.why else "")

    def as_json(self) -> dict[str, Any]:
        """Return the finding as it appears in --json output."""
        fields = {"what": self.message, "fix": self.fix, "means": self.effect}
        return fields | {"level": self.level, "passes": self.transient, "nodes": [*self.nodes]}


class CheckInput(NamedTuple):
    """Replies by node name. A field is empty if that query was not made."""

    survey: Survey
    membership: Membership
    metrics: dict[str, reports.Metrics] = {}  # noqa: RUF012
    repair: dict[str, reports.Repair] = {}  # noqa: RUF012
    hints: dict[str, reports.Hints] = {}  # noqa: RUF012
    transfers: dict[str, reports.Transfers] = {}  # noqa: RUF012
    groups: dict[str, reports.LargeGroups] = {}  # noqa: RUF012
    buckets: Sequence[BucketInfo] = ()  # from one node

    def metric(self, node: str, name: str) -> float | None:
        """Return an unlabeled metric, or None if the node does not report it."""
        report = self.metrics.get(node)
        for family, _, _, samples in report["metrics"] if report else ():
            if family == name and samples:
                return float(samples[0][1])
        return None


CheckFunction = Callable[[CheckInput], Iterator[Finding]]


def per_site(check: CheckFunction) -> CheckFunction:
    """Run a check on each site as if it were the whole ring, and name the site in its findings."""

    def run(inputs: CheckInput) -> Iterator[Finding]:
        for site, survey in inputs.survey.by_site().items():
            for finding in check(inputs._replace(survey=survey)):
                yield finding._replace(what=f"site {site}: {finding.what}") if site else finding

    return run
