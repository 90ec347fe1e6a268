"""The `dynamo sim replay`, `shrink` and `coverage` commands."""

from __future__ import annotations

import contextlib
from datetime import date
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from dynamo.admin import suggest
from dynamo.admin.output_files import check_output, write_output
from dynamo.cli.common import exits, show
from dynamo.cli.common.changing import ALLOW_OVERWRITE, YES
from dynamo.cli.common.shared import DURATION, Shell, command
from dynamo.cli.simulator.shared import (
    LIMIT,
    PLANT,
    PROFILE,
    ProfileName,
    ProgressLine,
    profile_for,
    revision,
)
from dynamo.client.formatting import duration_text, join_words
from dynamo.core.base import groups
from dynamo.osutil.textfile import EncodingError, read_text

if TYPE_CHECKING:
    from dynamo.sim.campaigns.jobs import Job, Outcome
    from dynamo.sim.runs.shrink import Shrinker
    from dynamo.sim.runs.simulation import Draw, Report

SEEDS = Path("tests", "seeds")
ALL_LINES = 1_000_000  # timeline lines; effectively no limit


class SeedOrFile(show.ParamType):
    """A seed, or a regression file."""

    name = "SEED"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> int | Path:
        if isinstance(value, int | Path):
            return value
        if str(value).isdecimal():
            return int(value)
        if not Path(value).is_file():
            self.fail(f"{value!r} is neither a seed number nor a regression file", param, ctx)
        return Path(value)


SEED_OR_FILE = click.argument("what", type=SeedOrFile(), metavar="SEED|FILE")


def job_for(what: int | Path, profile: str | None, bug_name: str) -> Job:
    """Return the job for a seed or a regression file."""
    from dynamo.sim.bugs import BUGS
    from dynamo.sim.campaigns.jobs import Job
    from dynamo.sim.runs import regressions
    from dynamo.sim.runs.profiles import PROFILES

    if isinstance(what, int):
        profile = profile_for(profile, bug_name)
        scenario = BUGS[bug_name].draw(what, profile) if bug_name else PROFILES[profile](what)
        return Job(what, profile, bug_name, scenario)
    try:
        regression = regressions.read(read_text(what), str(what))
    except (regressions.RegressionFileError, EncodingError) as error:
        raise click.UsageError(str(error)) from None
    return Job(
        regression.draw.seed, regression.draw.profile, bug_name or regression.plant, regression.draw
    )


# --- replay -----------------------------------------------------------------------------------


@command(
    ring=False,
    examples="""
    dynamo sim replay 4711                 the timeline of the key that failed
    dynamo sim replay 4711 --key k3        the timeline of another key
    dynamo sim replay I1-4711.json         the scenario that `shrink` saved
    """,
)
@SEED_OR_FILE
@click.option(
    "--key",
    metavar="KEY",
    help="Show the timeline of this key, named as in the report: k3, own-c6.",
)
@click.option(
    "--last",
    type=click.IntRange(1),
    default=ALL_LINES,
    metavar="N",
    help="Show only this many final lines of the timeline. Default: all.",
)
@PROFILE
@PLANT
def replay(
    shell: Shell, what: int | Path, key: str | None, last: int, profile: str | None, plant: str
) -> int:
    """Run one seed or regression file and show its timeline.

    Shows the scenario, the violated invariants, and every message, fault and crash that affected
    the first failing key, up to the failure. The exit code is 1 if an invariant is violated, and 0
    otherwise.
    """
    from dynamo.sim.bugs import BUGS
    from dynamo.sim.runs.simulation import run
    from dynamo.sim.runs.timeline import tell

    job = job_for(what, profile, plant)
    assert job.draw is not None
    with BUGS[job.bug].injected() if job.bug else contextlib.nullcontext():
        report = run(job.draw, logging=True)
    chosen = _key(report, key)
    story = tell(report.world, chosen, last).splitlines() if report.violations or key else []
    if shell.json:
        shell.emit(_replay_json(report, job, chosen, story))
    else:
        _show_replay(shell, report, job, chosen, story)
    return exits.FAILED if report.violations else exits.OK


def _key(report: Report, asked_for: str | None) -> bytes:
    """Return the full key whose timeline to show: the requested one, or the first violation's."""
    if asked_for is None:
        return next((violation.key for violation in report.violations if violation.key), b"")
    keys = report.world.oracle.keys()
    known = {key_label(key): key for key in keys}
    if asked_for not in known:
        raise click.UsageError(
            f"no client wrote {asked_for!r}; they wrote {', '.join(list(known)[:20])}"
        )
    return known[asked_for]


def key_label(key: bytes) -> str:
    """Format a full key for display, without its bucket."""
    return groups.label(key)


def _replay_json(report: Report, job: Job, key: bytes, story: list[str]) -> dict[str, Any]:
    from dynamo.sim.runs.regressions import plain

    return {
        "seed": report.draw.seed,
        "commit": revision(),
        "plant": job.bug,
        "digest": report.digest,
        "violations": [
            {"number": number, "key": key_label(key), "text": text}
            for number, key, text in report.violations
        ],
        "ops": report.ops,
        "events": report.events,
        "simulated_ms": report.simulated_ms,
        "draw": plain(report.draw),
        "key": key_label(key),
        "story": story,
    }


def _show_replay(shell: Shell, report: Report, job: Job, key: bytes, story: list[str]) -> None:
    shell.print(report.draw.story())
    if job.bug:
        shell.print(f"  injected bug: {job.bug}")
    ops = ", ".join(f"{count:,} {status}" for status, count in report.ops.items())
    shell.print(
        f"  {report.simulated_ms / 1000:,.1f} s, {report.events:,} events, {ops}; "
        f"digest {report.digest}"
    )
    if story:
        shell.print(f"\nWhat happened to {key_label(key) or 'the ring'} (ms, source, event):")
        for line in story:
            shell.print(line)
    shell.print()
    for number, about, text in report.violations[:12]:
        shell.print(f"{number} {key_label(about)}: {text}" if about else f"{number}: {text}")
    if len(report.violations) > 12:
        shell.print(f"... and {len(report.violations) - 12:,} more")
    if not report.violations:
        shell.print("Clean: no invariant was violated.")


# --- shrink -----------------------------------------------------------------------------------


@command(
    ring=False,
    examples="""
    dynamo sim shrink 4711                 writes I1-4711.json
    dynamo sim shrink 4711 --out small.json --description "A put was lost after two crashes."
    """,
)
@SEED_OR_FILE
@click.option(
    "--invariant",
    "number",
    metavar="I1",
    help="The invariant that must still be violated. Default: the first one reported.",
)
@click.option(
    "--out",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Path of the regression file. Default: in tests/seeds/ if it exists, else the current "
    "directory.",
)
@click.option(
    "--description",
    "sentence",
    metavar="TEXT",
    help="A one-sentence description of the bug, saved in the file.",
)
@click.option(
    "--within",
    type=DURATION,
    default="5m",
    metavar="TIME",
    show_default=True,
    help="Stop trying after this long.",
)
@PROFILE
@PLANT
@LIMIT
@ALLOW_OVERWRITE
@YES
def shrink(
    shell: Shell,
    what: int | Path,
    number: str | None,
    out: Path | None,
    sentence: str | None,
    within: float,
    profile: str | None,
    plant: str,
    limit: float,
    yes: bool = False,
) -> int:
    """Minimise a failing seed and save a regression file.

    Tries fewer clients, keys, operations, faults and nodes, a shorter run, a reliable network and
    default settings, and keeps each change that still violates the same invariant. Run the file
    with `dynamo sim replay`. The exit code is 0 if the file was written, and 1 if there was nothing
    to shrink.
    """
    from dynamo.sim.campaigns.jobs import BROKEN, DIFFERS
    from dynamo.sim.campaigns.worker_pool import SeedPool

    job = job_for(what, profile, plant)
    if out:
        check_output(out, shell.accept_risk)
    with SeedPool(1, limit_s=limit) as pool:
        first = pool.one(_twice(job, True))
        if first.failure not in (BROKEN, DIFFERS):
            return _cannot_shrink(shell, job, first)
        number = number or first.numbers[0]
        if number not in first.numbers:
            raise click.UsageError(f"seed {job.seed} violates only {join_words(first.numbers)}")
        shrinker, complete = _run_shrinker(shell, pool, job, number, first, within)
        last = pool.one(_as_job(job, shrinker.best, number, story=True))
    regression = _regression(shrinker, job, number, last, sentence)
    path = out or (SEEDS if SEEDS.is_dir() else Path()) / f"{number}-{job.seed}.json"
    from dynamo.sim.runs import regressions

    if not out:  # a file of this name is an earlier result for the same seed
        check_output(path, lambda risk: shell.accept_risk(risk._replace(flag="")))
    write_output(path, regressions.write(regression))
    summary = {
        "file": str(path),
        "number": number,
        "events_before": shrinker.first.events,
        "events": shrinker.trial.events,
        "share": round(shrinker.share, 4),
        "tried": shrinker.tried,
        "complete": complete,
        "commit": revision(),
    }
    if shell.json:
        shell.emit({**summary, "draw": regressions.plain(shrinker.best), "story": last.story})
    else:
        shell.print(last.story)
        shell.print(_shrunk_text(summary))
    return exits.OK


def _twice(job: Job, twice: bool, **more: Any) -> Job:
    from dataclasses import replace

    return replace(job, twice=twice, **more)


def _as_job(job: Job, scenario: Draw, number: str, story: bool = False) -> Job:
    return _twice(job, number == "I16", seed=scenario.seed, draw=scenario, story=story)


def _cannot_shrink(shell: Shell, job: Job, first: Outcome) -> int:
    if not first.failure:
        why = f"seed {job.seed} violates no invariant: there is nothing to shrink"
    else:
        why = f"seed {job.seed} cannot be shrunk, because {first.reason}:\n{first.story}"
    if shell.json:
        shell.emit({"file": None, "why": why, "failure": first.failure})
    else:
        shell.print(why)
    return exits.FAILED


def _run_shrinker(
    shell: Shell, pool: Any, job: Job, number: str, first: Outcome, within_s: float
) -> tuple[Shrinker, bool]:
    """Shrink until done, out of time or interrupted. Also return whether it was done."""
    from dynamo.sim.runs.shrink import Shrinker

    assert job.draw is not None
    shrinker = Shrinker(job.draw, number, _trial(first))
    steps = shrinker.steps()
    with ProgressLine(
        shell, lambda: _progress(shrinker, within_s - progress_line.elapsed_s)
    ) as progress_line:
        try:
            candidate = next(steps)
            # A candidate that runs much longer than the original is not simpler.
            pool.limit_s = min(pool.limit_s, 5.0 + 3 * first.cpu_s)
            while progress_line.elapsed_s < within_s:
                outcome = pool.one(_as_job(job, candidate, number), progress_line.tick)
                candidate = steps.send(_trial(outcome))
        except StopIteration:
            return shrinker, True
        except KeyboardInterrupt:
            pool.close()
            progress_line.interrupt("Interrupted: this is the smallest scenario found so far.")
    return shrinker, False


def _trial(outcome: Outcome) -> Any:
    from dynamo.sim.runs.shrink import Trial

    return Trial(tuple(outcome.numbers), outcome.events, outcome.broke_ms)


def _progress(shrinker: Shrinker, left_s: float) -> str:
    best = shrinker.best
    clients = sum(client is not None for client in best.habits)
    faults = "drawn" if best.faults is None else f"{len(best.faults)}"
    return (
        f"{shrinker.trial.events:,} of {shrinker.first.events:,} events · {best.nodes} nodes, "
        f"{clients} clients, {faults} faults · {shrinker.tried} tried, reducing {shrinker.what} · "
        f"{duration_text(max(0.0, left_s))} left"
    )


def _regression(
    shrinker: Shrinker, job: Job, number: str, last: Outcome, sentence: str | None
) -> Any:
    from dynamo.sim.runs.regressions import Regression

    violation_text = next((text for which, _, text in last.violations if which == number), "")
    return Regression(
        violated=number,
        sentence=sentence or violation_text,
        found=f"seed {job.seed} of profile {job.profile} at {revision()}, "
        f"{shrinker.first.events:,} events shrunk to {shrinker.trial.events:,}",
        date=date.today().isoformat(),
        draw=shrinker.best,
        digest=last.digest,
        plant=job.bug,
    )


def _shrunk_text(summary: dict[str, Any]) -> str:
    ended = (
        "nothing smaller fails"
        if summary["complete"]
        else ("time limit reached, it may shrink further")
    )
    return (
        f"\n{summary['events_before']:,} events before, {summary['events']:,} now: "
        f"{summary['share']:.1%} ({summary['tried']} runs tried, {ended}).\n"
        f"Written to {summary['file']}. Again: {suggest.command('sim replay', summary['file'])}\n"
        "Use the timeline to find the bug, and then write a directed test for it."
    )


# --- coverage ---------------------------------------------------------------------------------


@command(
    ring=False,
    examples="""
    dynamo sim coverage                    which lines of dynamo/core no seed has run
    dynamo sim coverage --count 1000 --at-least 95
    """,
)
@click.option(
    "--count",
    type=click.IntRange(1),
    default=60,
    metavar="N",
    show_default=True,
    help="Run the seeds 0 to N-1.",
)
@click.option(
    "--at-least",
    type=click.FloatRange(0, 100),
    default=0.0,
    metavar="PERCENT",
    help="Exit with code 1 if total coverage is below this percentage.",
)
@click.option(
    "--profile",
    type=ProfileName(),
    default=None,
    metavar="NAME",
    help="Scenario profile. Default: short, membership and deletes in turn.",
)
def coverage(shell: Shell, count: int, at_least: float, profile: str | None) -> int:
    """Measure the simulator's line coverage of dynamo/core."""
    from dynamo.sim.campaigns.line_coverage import ranges
    from dynamo.sim.runs.profiles import PROFILES, in_turn
    from dynamo.sim.runs.simulation import run

    done = 0
    lines = core_lines()
    with ProgressLine(shell, lambda: f"{done} of {count} seeds") as progress_line, lines:
        for seed in range(count):
            run(PROFILES[profile](seed) if profile else in_turn(seed), tracing=False)
            done += 1
            progress_line.tick()
    missed = {Path(file).name: ranges(at) for file, at in lines.missed().items()}
    counts = {Path(file).name: pair for file, pair in lines.counts().items() if pair[1]}
    hit, there = (sum(pair[i] for pair in counts.values()) for i in (0, 1))
    share = 100 * hit / there
    if shell.json:
        files = {
            name: {"run": n, "lines": of, "missed": missed[name]}
            for name, (n, of) in counts.items()
        }
        shell.emit(
            {
                "seeds": count,
                "profile": profile or "in turn",
                "percent": round(share, 2),
                "run": hit,
                "lines": there,
                "files": files,
                "commit": revision(),
            }
        )
    else:
        rows = [
            (name, f"{n}/{of}", f"{100 * n / of:.1f} %", missed[name])
            for name, (n, of) in counts.items()
        ]
        rows.append(("all", f"{hit}/{there}", f"{share:.1f} %", ""))
        shell.print(show.table(("MODULE", ">LINES RUN", ">SHARE", "NOT RUN"), rows))
    return exits.OK if share >= at_least else exits.FAILED


def core_lines() -> Any:
    """Return a coverage tracer for every function in dynamo/core."""
    import dynamo.core
    from dynamo.sim.campaigns.line_coverage import LineCoverage

    assert dynamo.core.__file__ is not None
    files = sorted(Path(dynamo.core.__file__).parent.rglob("*.py"))
    return LineCoverage({str(file): file.read_text("utf-8") for file in files})
