"""Bugs that are injected into the production code, one at a time, to test the simulator.

A simulator can pass because its faults miss a rare state or its oracle lacks a check. This package
has known bugs from similar stores and from this project, and a campaign must detect each.

    from dynamo.sim import bugs
    bug = bugs.BUGS["hint-erased-on-send"]
    bugs.search(bug, seeds_max=300)    Detection(seeds=2, number="I12", seed=1, text=...)
    with bug.injected():
        run(1)

An undetected bug is either harmless and should be removed, or reveals a gap in the simulator.
"""

from __future__ import annotations

from typing import NamedTuple

from dynamo.sim.bugs import (
    available,
    batches,
    causality,
    clients,
    clones,
    combinations,
    conditions,
    deletes,
    diagnostics,
    dots,
    expiry,
    groups,
    ids,
    listings,
    losses,
    membership,
    merges,
    moves,
    overwrites,
    partial,
    quorums,
    replication,
    shared_keys,
    sites,
    slow_links,
    space,
    syncs,
    watches,
)
from dynamo.sim.bugs.registry import InjectedBug, Patcher
from dynamo.sim.runs.simulation import Draw, Report, run

__all__ = ["BUGS", "Detection", "InjectedBug", "Patcher", "run_with_bug", "search"]

SEEDS_MAX = 300

BUGS: dict[str, InjectedBug] = {
    bug.name: bug
    for module in (
        dots,
        ids,
        overwrites,
        quorums,
        replication,
        deletes,
        clients,
        causality,
        merges,
        moves,
        clones,
        membership,
        conditions,
        groups,
        watches,
        expiry,
        slow_links,
        available,
        sites,
        combinations,
        partial,
        diagnostics,
        syncs,
        space,
        listings,
        batches,
        shared_keys,
        losses,
    )
    for bug in module.bug.entries
}


class Detection(NamedTuple):
    """How an injected bug was caught."""

    seeds: int  # how many seeds it took, this one included
    number: str  # the first violated invariant
    seed: int
    text: str  # the oracle's description


def search(
    bug: InjectedBug, seeds_max: int = SEEDS_MAX, start: int = 0, profile: str = "default"
) -> Detection | None:
    """Run seeds with the bug injected until one detects it. Return None if none does."""
    for seed in range(start, start + seeds_max):
        scenario = bug.draw(seed, profile)
        number, text = run_with_bug(bug, scenario)
        # A seed that also fails without the bug proves nothing.
        if bug.explains(number, text) and not run(scenario, brief=True).violations:
            return Detection(seed - start + 1, number, seed, text)
    return None


def run_with_bug(bug: InjectedBug, scenario: Draw) -> tuple[str, str]:
    """Run a scenario with the bug injected, and return its first violation and report."""
    with bug.injected():
        report = run(scenario, brief=True, tracing=bug.twice)
        if report.violations:
            first = report.violations[0]
            return first.number, str(first)
        if bug.twice and (differs := _differs(report, run(scenario))):
            return "I16", differs
    return "", ""


def _differs(report: Report, again: Report) -> str:
    """Describe any difference between two runs of one seed (I16)."""
    if report.digest == again.digest:
        return ""
    return (
        f"I16 : two runs of seed {report.draw.seed} have digests {report.digest} and {again.digest}"
    )
