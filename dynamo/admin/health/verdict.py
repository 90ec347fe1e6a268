"""Reduce findings to one health level and a summary sentence.

The level is that of the worst finding (see `checks`), so `status` and `health` never report a
healthy ring while `doctor` finds a problem that is already affecting it.
"""

from __future__ import annotations

from typing import NamedTuple

from dynamo.admin import suggest
from dynamo.admin.health.checks import findings
from dynamo.admin.health.findings import (
    CHANGING,
    DEGRADED,
    HEALTHY,
    LEVELS,
    RECOVERING,
    WAIT_COMMAND,
    CheckInput,
    Finding,
)
from dynamo.admin.health.node_checks import absence_cause, describe_absence, describe_unavailable
from dynamo.client.formatting import join_words

# The checks that are expected to have findings while the nodes of a new ring find each other.
STARTUP_CHECKS = ("keys", "nodes", "links", "requests", "changes", "comparing")


class Verdict(NamedTuple):
    """The ring's health. `findings` are sorted worst first; `problems` adds to `sentence`.

    `starting` means that the findings are those of a new ring. It does not affect the level, and
    neither do `warnings`, the urgent findings that have no effect yet.
    """

    level: str
    sentence: str
    findings: list[Finding]
    problems: list[str]
    starting: bool = False
    warnings: tuple[Finding, ...] = ()

    @property
    def label(self) -> str:
        """The word that precedes the sentence in text output."""
        return "STARTING" if self.starting else self.level.upper()

    @property
    def fix(self) -> str:
        """The fix for the worst finding."""
        if self.starting:
            return suggest.from_node(WAIT_COMMAND)
        return self.findings[0].fix if self.findings else ""


def verdict(inputs: CheckInput) -> Verdict:
    """Determine the ring's health and its effect on reads and writes."""
    by_check = findings(inputs)
    warnings = tuple(each for check in by_check.values() for each in check if each.is_urgent)
    return _current_health(inputs, by_check)._replace(warnings=warnings)


def _current_health(inputs: CheckInput, by_check: dict[str, list[Finding]]) -> Verdict:
    ranked = [each for check in by_check.values() for each in check if each.level != HEALTHY]
    # An unsupported release comes first in its level, because only the first fix is shown.
    ranked.sort(key=lambda each: (-LEVELS.index(each.level), each not in by_check["versions"]))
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
        and not survey.unsupported_versions()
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
    if _is_starting(inputs, by_check):
        silent = survey.silent
        awaited = f"{join_words(silent)} to respond" if silent else "its nodes to connect and sync"
        sentence = f"the ring is starting, and is waiting for {awaited}."
        problems = [text.rstrip("."), *problems] if silent else []
        return Verdict(worst.level, sentence, ranked, problems, starting=True)
    problems += [
        each.what for each in ranked if each.what not in text and each.what not in summarized
    ]
    return Verdict(worst.level, text, ranked, problems)


def _is_starting(inputs: CheckInput, by_check: dict[str, list[Finding]]) -> bool:
    """Whether the ring is new, and has no other problems than those of starting."""
    others = [each for name in by_check if name not in STARTUP_CHECKS for each in by_check[name]]
    is_expected = not inputs.membership.running and all(each.level == HEALTHY for each in others)
    return is_expected and inputs.survey.is_starting
