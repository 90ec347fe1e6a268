"""The `dynamo sim` group and its `run` and `zoo` commands."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from random import SystemRandom
from typing import TYPE_CHECKING, Any

import click

from dynamo.cli.common import exits, show
from dynamo.cli.common.shared import Shell, command, group
from dynamo.cli.simulator.shared import (
    JOBS,
    LIMIT,
    PLANT,
    PROFILE,
    BugName,
    ProgressLine,
    cores,
    profile_for,
    revision,
)
from dynamo.cli.simulator.single_seed import coverage, replay, shrink
from dynamo.client.formatting import duration_text, join_words, plural

if TYPE_CHECKING:
    from dynamo.cli.simulator.journal import Header, Journal
    from dynamo.sim.campaigns.bug_search import BugSearch
    from dynamo.sim.campaigns.function_coverage import FunctionCoverage
    from dynamo.sim.campaigns.jobs import Job, Outcome
    from dynamo.sim.campaigns.totals import CampaignTotals

COUNT = 200
TWICE_EVERY = 20
FAILURES_MAX = 5
SEED_LIMIT = 1 << 31


@group(
    examples="""
    dynamo sim run --count 1000            run 1,000 generated scenarios with faults
    dynamo sim run --seeds 0..199          run a fixed range of seeds
    dynamo sim replay 4711                 what happened in seed 4711, message by message
    dynamo sim shrink 4711                 the smallest run that fails as seed 4711 does
    dynamo sim zoo                         check that known bugs are detected
    """
)
def sim() -> None:
    """Test the protocol in a deterministic simulator.

    Each seed generates a ring, its settings, clients and faults. The simulator runs them in one
    thread under virtual time and checks the invariants. A seed gives the same run on every machine.
    No network, files or running ring are needed.
    """


class SeedRange(show.ParamType):
    """An inclusive range of seeds, A..B, or a single seed."""

    name = "A..B"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> range:
        if isinstance(value, range):
            return value
        match = re.fullmatch(r"(\d+)(?:\.\.(\d+))?", str(value))
        if not match or (match[2] and int(match[2]) < int(match[1])):
            self.fail(
                f"{value!r} is not a range of seeds: use a range such as 0..199, or one number",
                param,
                ctx,
            )
        return range(int(match[1]), int(match[2] or match[1]) + 1)


# --- run --------------------------------------------------------------------------------------


@command(
    ring=False,
    examples="""
    dynamo sim run                         200 seeds, starting at a random one
    dynamo sim run --seeds 0..4999 --jobs 4
    dynamo sim run --minutes 30            run seeds for 30 minutes
    dynamo sim run --count 2000 --journal run.jsonl      can be interrupted and run again
    dynamo sim run --bug hint-erased-on-send      inject a known bug
    dynamo sim run --seeds 0..99 --coverage       list the functions that no seed runs
    """,
)
@click.option(
    "--seeds", type=SeedRange(), metavar="A..B", help="Run this inclusive range of seeds."
)
@click.option(
    "--count",
    type=click.IntRange(1),
    metavar="N",
    help=f"Number of seeds to run. Default: {COUNT}.",
)
@click.option(
    "--minutes",
    type=click.FloatRange(0, min_open=True),
    metavar="M",
    help="Stop starting new seeds after this many minutes.",
)
@JOBS
@PROFILE
@PLANT
@LIMIT
@click.option(
    "--failures",
    type=click.IntRange(1),
    default=FAILURES_MAX,
    metavar="N",
    show_default=True,
    help="Stop after this many failed seeds.",
)
@click.option(
    "--coverage",
    "with_coverage",
    is_flag=True,
    help="Count the functions of dynamo/core that ran, and list those that no seed ran.",
)
@click.option(
    "--journal",
    "journal_path",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Save each seed's result in this file. If it exists, continue its campaign.",
)
def run(
    shell: Shell,
    seeds: range | None,
    count: int | None,
    minutes: float | None,
    jobs: int | None,
    profile: str | None,
    plant: str,
    limit: float,
    failures: int,
    with_coverage: bool,
    journal_path: Path | None,
) -> int:
    """Run seeds until one violates an invariant.

    By default, each seed turns features, call options, operator actions and faults on or off at
    random, and the summary counts the pairs of features that were exercised.

    The exit code is 0 on success. It is 1 if a seed violates an invariant, does not finish, or
    behaves differently in another process (every twentieth seed runs twice). It is also 1 if a run
    of 500 seeds or more misses a legal pair of features or, with --profile default, reaches less
    than 95 % of the expected rare states.
    """
    from dynamo.cli.simulator.journal import Header

    if seeds is not None and count is not None:
        raise click.UsageError("--seeds cannot be used with --count")
    chosen = _seeds(seeds, count, minutes)
    profile = profile_for(profile, plant)
    totals, journal, left = _new_totals(profile, plant), None, iter(chosen)
    if journal_path is not None:
        header = Header(revision(), profile, plant, with_coverage, chosen.start)
        journal, start = _open_journal(journal_path, header, is_start_given=seeds is not None)
        chosen = range(start, start + len(chosen))
        left = _resume(shell, journal, chosen, totals)
    shell.notify(f"seeds from {chosen.start}, profile {profile}, {revision()}")
    began_s = time.monotonic()
    until_s = began_s + minutes * 60 if minutes else None
    jobs = jobs or cores()
    next_job = _job_source(left, profile, plant, totals, until_s, failures, with_coverage)
    try:
        _campaign(shell, totals, next_job, journal, jobs=jobs, limit=limit, seeds=chosen)
        interrupted = False
    except KeyboardInterrupt:
        interrupted = True
    about = {
        "commit": revision(),
        "profile": profile,
        "plant": plant,
        "start": chosen.start,
        "jobs": jobs,
        "wall_s": round(time.monotonic() - began_s, 1),
        "interrupted": interrupted,
    }
    _summarize(shell, totals, about, with_coverage)
    return exits.INTERRUPTED if interrupted else exits.OK if totals.clean else exits.FAILED


def _new_totals(profile: str, bug: str) -> CampaignTotals:
    from dynamo.sim.campaigns.rare_states import states_of
    from dynamo.sim.campaigns.totals import CampaignTotals

    return CampaignTotals(
        states_of(profile),
        require_states=profile == "default" and not bug,
        require_pairs=profile == "swarm" and not bug,
    )


def _summarize(
    shell: Shell, totals: CampaignTotals, about: dict[str, Any], with_coverage: bool
) -> None:
    from dynamo.sim.campaigns.worker_pool import core_coverage

    functions = core_coverage(totals.functions) if with_coverage else None
    if shell.json:
        measured = {"coverage": functions.plain()} if functions else {}
        shell.emit({**totals.plain(), **about, **measured})
    else:
        _table(shell, totals, about, functions)


def _seeds(seeds: range | None, count: int | None, minutes: float | None) -> range:
    if seeds is not None:
        return seeds
    start = SystemRandom().randrange(SEED_LIMIT)
    if count is None:
        count = SEED_LIMIT if minutes else COUNT  # --minutes ends the run instead
    return range(start, start + count)


def _open_journal(path: Path, header: Header, is_start_given: bool) -> tuple[Journal, int]:
    """Return the journal, and the first seed of its campaign."""
    from dynamo.cli.simulator.journal import Journal, JournalError

    try:
        journal = Journal(path)
        if journal.header is not None and not is_start_given:
            header = replace(header, start=journal.header.start)
        journal.begin(header)
    except (JournalError, OSError) as error:
        raise click.BadParameter(str(error), param_hint="--journal") from None
    return journal, header.start


def _resume(shell: Shell, journal: Journal, seeds: range, totals: CampaignTotals) -> Iterator[int]:
    """Count the seeds that the journal has, and return the others."""
    for outcome in journal.outcomes.values():
        if outcome.seed in seeds:
            totals.add(outcome)
            if outcome.failure and not shell.json:
                shell.print(_failure(outcome))
    return (seed for seed in seeds if seed not in journal.outcomes)


def _job_source(
    left: Iterator[int],
    profile: str,
    bug: str,
    totals: CampaignTotals,
    until_s: float | None,
    failures: int,
    with_coverage: bool,
) -> Callable[[], Job | None]:
    """Return a function that supplies jobs until the seed, time or failure limit is reached."""
    from dynamo.sim.campaigns.jobs import Job

    def next_job() -> Job | None:
        late = until_s is not None and time.monotonic() >= until_s
        seed = None if late or len(totals.failed) >= failures else next(left, None)
        if seed is None:
            return None
        twice = seed % TWICE_EVERY == 0
        return Job(seed, profile, bug, twice=twice, digest=twice, coverage=with_coverage)

    return next_job


def _campaign(
    shell: Shell,
    totals: CampaignTotals,
    next_job: Callable[[], Job | None],
    journal: Journal | None,
    *,
    jobs: int,
    limit: float,
    seeds: range,
) -> None:
    from dynamo.sim.campaigns.worker_pool import SeedPool

    total = len(seeds) if len(seeds) < SEED_LIMIT else None
    earlier = totals.seeds, totals.simulated_ms
    with (
        ProgressLine(
            shell, lambda: _progress_text(totals, earlier, total, progress_line.elapsed_s)
        ) as progress_line,
        SeedPool(jobs, limit_s=limit, hash_seed=seeds.start) as pool,
    ):
        for outcome in pool.run(next_job):
            if outcome is not None:
                if journal is not None:
                    journal.append(outcome)
                totals.add(outcome)
                if outcome.failure and not shell.json:
                    progress_line.interrupt(_failure(outcome))
            progress_line.tick()


def _progress_text(
    totals: CampaignTotals, earlier: tuple[int, int], total: int | None, elapsed_s: float
) -> str:
    """`earlier` are the seeds and the simulated milliseconds that came from a journal."""
    of = f" of {total:,}" if total else ""
    seeds, simulated_ms = totals.seeds - earlier[0], totals.simulated_ms - earlier[1]
    rate = seeds / elapsed_s if elapsed_s else 0.0
    left = ""
    if total and rate:
        left = f" · {duration_text((total - totals.seeds) / rate)} left"
    return (
        f"{totals.seeds:,}{of} seeds · {rate:,.1f}/s · {totals.hours:,.1f} h simulated, "
        f"{simulated_ms / 1000 / (elapsed_s or 1):,.0f} x real time · "
        f"{len(totals.failed)} failed{left}"
    )


def _failure(outcome: Outcome) -> str:
    flags = f" --profile {outcome.profile}"
    flags += f" --bug {outcome.bug}" if outcome.bug else ""
    return (
        f"FAILED seed {outcome.seed} at {revision()}: {outcome.reason}\n{outcome.story}\n"
        f"full timeline: dynamo sim replay {outcome.seed}{flags}\n"
        f"minimise it:   dynamo sim shrink {outcome.seed}{flags}\n"
    )


def _table(
    shell: Shell, totals: CampaignTotals, about: dict[str, Any], functions: FunctionCoverage | None
) -> None:
    if not totals.seeds:
        shell.print("No seed finished.")
        return
    rows = totals.rows()
    if functions:
        _list_functions(shell, "Functions of dynamo/core that did not run", functions.missed)
        _list_functions(shell, "Functions that ran only on import", functions.import_only)
        rows.append(("functions", functions.summary()))
    shell.print(show.table(("", ""), [*rows, ("took", f"{duration_text(about['wall_s'])}")]))
    if about["interrupted"]:
        shell.print("\nInterrupted; the results cover the seeds that finished.")
    elif totals.failed:
        shell.print(f"\nFAILED: {plural(len(totals.failed), 'seed')} of {totals.seeds:,}.")
    elif totals.too_few_rare_states:
        shell.print(
            f"\nFAILED: no invariant was violated, but only {totals.hit} of "
            f"{len(totals.rare_states)} rare states were reached. At least 95 % are required."
        )
    elif totals.too_few_pairs:
        missed = plural(len(totals.missed_pairs), "legal pair")
        shell.print(f"\nFAILED: no invariant was violated, but no seed exercised {missed}.")
    else:
        shell.print("\nClean: no invariant was violated.")


def _list_functions(shell: Shell, heading: str, names: list[str]) -> None:
    if names:
        shell.print("\n  ".join([f"{heading}:", *names]) + "\n")


# --- zoo --------------------------------------------------------------------------------------


@command(
    ring=False,
    examples="""
    dynamo sim zoo                         inject every known bug, one at a time
    dynamo sim zoo hint-erased-on-send     only this one
    """,
)
@click.argument("names", nargs=-1, type=BugName(), metavar="[NAME]...")
@click.option(
    "--seeds",
    "seeds_max",
    type=click.IntRange(1),
    default=300,
    metavar="N",
    show_default=True,
    help="Maximum number of seeds to try for each bug.",
)
@JOBS
@PROFILE
@LIMIT
def zoo(
    shell: Shell,
    names: tuple[str, ...],
    seeds_max: int,
    jobs: int | None,
    profile: str | None,
    limit: float,
) -> int:
    """Check that the simulator detects known bugs.

    Injects each bug, or only each NAME, into the production code and counts the seeds until it is
    caught. Bugs that need a specific profile, such as "membership", use it regardless of --profile.
    The exit code is 0 if every bug is caught and, when all bugs are run, every invariant is the
    first to report at least one.
    """
    from dynamo.sim.campaigns.bug_search import BugSearch
    from dynamo.sim.campaigns.worker_pool import SeedPool

    profile = profile or "default"
    search = BugSearch(names, seeds_max, profile)
    try:
        with (
            ProgressLine(
                shell, lambda: search.progress_line(progress_line.elapsed_s)
            ) as progress_line,
            SeedPool(jobs or cores(), limit_s=limit) as pool,
        ):
            for outcome in pool.run(search.next_job):
                if outcome is not None:
                    search.add(outcome)
                progress_line.tick()
    except KeyboardInterrupt:
        with suppress(KeyboardInterrupt):
            shell.notify("Interrupted; the table shows the bugs caught so far.")
        search.interrupted = True
    if shell.json:
        shell.emit({**search.plain(), "commit": revision(), "profile": profile})
    else:
        _zoo_table(shell, search)
    return exits.INTERRUPTED if search.interrupted else exits.OK if search.clean else exits.FAILED


def _zoo_table(shell: Shell, search: BugSearch) -> None:
    rows = []
    for name, progress in search.progress.items():
        seeds = f"{progress.seeds}" if progress.caught else f"> {progress.ended}"
        story = show.text(progress.bug.description, (f"  {progress.bug.source}", "dim"))
        rows.append((name, seeds, progress.by or "-", story))
    table = show.table(("BUG", ">SEEDS", "BY", "DESCRIPTION AND SOURCE"), rows)
    for column in table.columns[:3]:
        column.no_wrap = True
    shell.print(table)
    counts = ", ".join(f"{number} {count}" for number, count in search.first_by.items())
    shell.print(
        f"\n{len(search.caught)} of {len(search.progress)} caught, median after "
        f"{search.median_seeds:g} seeds. First reported by: {counts or 'none'}."
    )
    if uncaught := [name for name, progress in search.progress.items() if not progress.caught]:
        shell.print(f"FAILED: {plural(len(uncaught), 'bug')} not caught: {', '.join(uncaught)}.")
    if search.idle:
        shell.print(f"FAILED: no bug was first reported by {join_words(search.idle)}.")


for each in (run, replay, shrink, zoo, coverage):
    sim.add_command(each)
