"""Reduce findings to one health level and a summary sentence.

The level is that of the worst finding (see `checks`), so `status` and `health` never report a
healthy ring while `doctor` finds a problem that is already affecting it.
"""

from __future__ import annotations

from typing import NamedTuple

from dynamo.admin.health.checks import findings
from dynamo.admin.health.findings import (
    CHANGING,
    DEGRADED,
    HEALTHY,
    LEVELS,
    RECOVERING,
    CheckInput,
    Finding,
)
from dynamo.admin.health.node_checks import absence_cause, describe_absence, describe_unavailable


class Verdict(NamedTuple):
    """The ring's health. `findings` are sorted worst first; `problems` adds to `sentence`."""

    level: str
    sentence: str
    findings: list[Finding]
    problems: list[str]

    @property
    def fix(self) -> str:
        """The fix for the worst finding."""
        return self.findings[0].fix if self.findings else ""


def verdict(inputs: CheckInput) -> Verdict:
    """Determine the ring's health and its effect on reads and writes."""
    by_check = findings(inputs)
    ranked = [each for check in by_check.values() for each in check if each.level != HEALTHY]
    ranked.sort(key=lambda each: -LEVELS.index(each.level))
    if not ranked:
        count = len(inputs.survey.ring.nodes)
        every = "the node is" if count == 1 else f"all {count} nodes are"
        return Verdict(HEALTHY, f"{every} up, with no pending hints.", ranked, [])
    survey, worst = inputs.survey, ranked[0]
    what = f"{worst.what}: {worst.why}" if worst.why else worst.what
    text = f"{what}; {worst.effect}." if worst.effect else f"{what}."
    if worst.level == CHANGING:
        text = "all keys are readable and writable while the ring changes."
    elif worst.level == RECOVERING:
        text = "all keys are readable and writable while the ring recovers."
    elif (
        worst.level == DEGRADED
        and len(survey.unavailable) > 1
        and len(survey.sides()) < 2
        and not by_check["keys"]
    ):
        text = (
            f"{describe_unavailable(survey)}; all keys are readable and writable, and missed "
            "writes are stored as hints."
        )
    summarized = [
        describe_absence(survey, name)
        for part in (survey, *survey.by_site().values())
        if describe_unavailable(part) in text
        for name in part.unavailable
    ]
    whys = {name: absence_cause(survey, name) for name in survey.unavailable}
    problems = [f"{name}: {why}" for name, why in whys.items() if why and why not in text]
    problems += [
        each.what for each in ranked if each.what not in text and each.what not in summarized
    ]
    return Verdict(worst.level, text, ranked, problems)
