"""Wait for a ring to become healthy, and report its health to users of the admin API."""

from __future__ import annotations

import time
from dataclasses import dataclass, field

from dynamo.admin.connection import SMALL_ONLY_CAUSE, AdminConnection, is_rejection
from dynamo.admin.health.collect import collect_health
from dynamo.admin.health.findings import CHANGING, HEALTHY, RECOVERING, CheckInput
from dynamo.admin.health.verdict import Verdict, verdict
from dynamo.admin.progress import ProgressCallback, ProgressReport, wait_until
from dynamo.client.missing_key import KEY_REQUIRED

POLL_S = 0.25


@dataclass(frozen=True)
class HealthFinding:
    """A problem that lowers the ring's health to `level`, and advice on how to fix it.

    `nodes` names the nodes that it is about, and is empty if it concerns the ring as a whole.
    `message` and `fix` are for people, and their wording may change.
    """

    level: str
    message: str
    fix: str
    nodes: tuple[str, ...]


@dataclass(frozen=True)
class HealthReport:
    """The health of a ring. The report is true if `ok` is.

    `level` is that of the worst finding: "healthy", "changing", "recovering", "degraded" or
    "critical". `findings` are sorted worst first, and `summary` is one line for people. `warnings`
    are urgent problems that do not affect the level yet, such as a disk that will soon be full.
    """

    level: str
    summary: str
    findings: tuple[HealthFinding, ...]
    warnings: tuple[HealthFinding, ...] = field(default=(), compare=False)

    @property
    def ok(self) -> bool:
        """Whether the ring is healthy, so that a node can be restarted."""
        return self.level == HEALTHY

    def __bool__(self) -> bool:
        return self.ok


def health_report(health: Verdict) -> HealthReport:
    findings, warnings = (
        tuple(HealthFinding(x.level, x.message, x.fix, x.nodes) for x in each)
        for each in (health.findings, health.warnings)
    )
    return HealthReport(health.level, health.sentence, findings, warnings)


def await_health(
    connection: AdminConnection, wait_s: float, progress: ProgressCallback
) -> tuple[CheckInput, Verdict]:
    """Poll until the ring is healthy or `wait_s` seconds pass, and return the last result.

    An unreachable ring is an error only in the last poll. `progress` receives the reason for
    waiting.
    """
    deadline = time.monotonic() + wait_s

    def poll() -> tuple[CheckInput, Verdict] | None:
        is_last = time.monotonic() + POLL_S >= deadline
        try:
            inputs = collect_health(connection)
        except ConnectionError as error:
            if is_last or KEY_REQUIRED in str(error):
                raise
            has_cause = is_rejection(error) or SMALL_ONLY_CAUSE in str(error)
            reason = str(error) if has_cause else "no node can be reached yet"
        else:
            health = verdict(inputs)
            if health.level == HEALTHY or is_last:
                return inputs, health
            reason = _reason(health)
        progress(ProgressReport(reason, 0, None))
        return None

    result = wait_until(poll, None, POLL_S)
    assert result is not None, "the last poll returns a result or raises"
    return result


def _reason(health: Verdict) -> str:
    """Describe on one line why the ring is not healthy."""
    if health.starting:
        return health.sentence.rstrip(".")
    if health.level in (RECOVERING, CHANGING):
        return "; ".join(health.problems)
    return "; ".join([health.sentence.rstrip("."), *health.problems])
