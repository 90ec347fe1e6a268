"""`dynamo health`: report health as an exit code, wait for it, or watch it."""

from __future__ import annotations

import time
from dataclasses import asdict

import click

from dynamo.admin import suggest
from dynamo.admin.health.availability import AvailabilityReport, predict_availability
from dynamo.admin.health.collect import collect_health
from dynamo.admin.health.findings import HEALTHY, Finding
from dynamo.admin.health.report import await_health
from dynamo.admin.health.verdict import verdict
from dynamo.admin.progress import ProgressCallback, ProgressReport
from dynamo.admin.site_lag import measure_lag
from dynamo.admin.status import status_json
from dynamo.cli.common import exits, show
from dynamo.cli.common.shared import DURATION, Shell, command
from dynamo.cli.monitor.status import LEVEL_STYLES, print_lag, print_verdict, print_warnings
from dynamo.client.formatting import escaped, join_words, key_json, key_text

WATCH_S = 1.0
PRINT_EVERY_S = 5.0


@command(
    examples="""
    dynamo health                      exit code 0: healthy, 5: not
    dynamo health --wait 30s           wait up to 30 s for a healthy ring
    dynamo health --watch              print a line on every change
    dynamo health --without zone=a     which keys would fail without that zone
    dynamo health --without site=us    whether the other sites would be unaffected
    """
)
@click.option("--wait", type=DURATION, metavar="TIME", help="Wait up to TIME for a healthy ring.")
@click.option("--watch", is_flag=True, help="Print every change in health until Ctrl-C.")
@click.option(
    "--without",
    multiple=True,
    metavar="NODE|zone=Z|site=S",
    help="Predict the effect of losing a node, zone or site. Repeatable.",
)
def health(shell: Shell, wait: float | None, watch: bool, without: tuple[str, ...]) -> int:
    """Check that all nodes are up, connected, synced since startup, and have no pending hints.

    Also checks that no partition is moving and that all nodes agree on the ring state. Exits with 0
    if the ring is healthy, 5 if it is not or is still starting, and 3 if no node is reachable. Use
    it in scripts, for example between the restarts of two nodes. It also warns of a disk that
    will soon be full, which does not change the exit code.

    With --without, it shows the share of keys that could not be read or written if those nodes
    failed now, in addition to any that are down or drained, and exits with 5 only if there are such
    keys. Each site is judged separately. One that is given as site=S is left out if another site
    remains.
    """
    if watch and without:
        raise click.UsageError("--watch cannot be used with --without")
    if watch and (wait is not None or shell.json):
        raise click.UsageError("--watch cannot be used with --wait or --json")
    if watch:
        _watch(shell)
    inputs, result = await_health(shell.connection, wait or 0.0, _reason_printer(shell))
    is_healthy = result.level == HEALTHY
    report = predict_availability(shell.connection, inputs, without) if without else None
    lag = measure_lag(shell.connection, inputs.survey) if shell.json or report is not None else []
    if shell.json:
        status = status_json(inputs.survey, inputs.membership, result, lag)
        status = {"healthy": is_healthy} | status
        shell.emit(
            status if report is None else status | {"availability": _as_json(report)},
            has_own_warnings=True,
        )
    elif report is None:
        print_verdict(shell, result, result.fix)
    else:
        _print_availability(shell, report)
        if at_risk := [pair for pair in lag if pair.source in report.lost_sites]:
            print_lag(shell, at_risk)
    return exits.OK if (is_healthy if report is None else report.ok) else exits.UNHEALTHY


def _as_json(report: AvailabilityReport) -> dict[str, object]:
    buckets = [asdict(x) | {"bucket": x.bucket and key_json(x.bucket)} for x in report.buckets]
    return {"ok": report.ok} | asdict(report) | {"buckets": buckets}


def _print_availability(shell: Shell, report: AvailabilityReport) -> None:
    states = {"already down": report.down, "drained": report.drained}
    absent = "; ".join(f"{state}: {join_words(names)}" for state, names in states.items() if names)
    effect = "all keys stay readable and writable" if report.ok else "some keys are unavailable"
    affected = [x.site for x in report.buckets if report.ok or x.unreadable or x.unwritable]
    if has_sites := any(affected):
        effect += f" in {join_words(dict.fromkeys(affected))}"
    shell.print(f"Without {join_words(report.without)}{absent and f' ({absent})'}, {effect}.")
    rows = [
        (
            *([each.site] if has_sites else []),
            "(ring default)" if each.bucket is None else key_text(each.bucket),
            each.r,
            each.w,
            *(f"{100 * share:.3g} %" for share in (each.unreadable, each.unwritable)),
        )
        for each in report.buckets
    ]
    columns = ["BUCKET", ">R", ">W", ">READS FAIL", ">WRITES FAIL"]
    shell.print(show.table(["SITE", *columns] if has_sites else columns, rows))
    if report.lost_sites:
        lost = join_words(report.lost_sites)
        shell.print(f"Clients of {lost} would fail until they are configured with another site.")
    if not report.ok and (drained := [x for x in report.drained if x not in report.without]):
        resume = suggest.command("node drain", drained[0], off=True)
        shell.print(f"Drained nodes count as unavailable. Restart them first, or run {resume}")


def _reason_printer(shell: Shell) -> ProgressCallback:
    """Return a callback that prints the reason for waiting when it changes, at a limited rate."""
    printed, printed_at = "", 0.0

    def print_reason(progress: ProgressReport) -> None:
        nonlocal printed, printed_at
        is_due = not printed or time.monotonic() - printed_at > PRINT_EVERY_S
        if is_due and progress.step != printed:
            shell.notify(f"waiting: {escaped(progress.step)}")
            printed, printed_at = progress.step, time.monotonic()

    return print_reason


def _watch(shell: Shell) -> None:
    printed = None
    while True:
        warnings: tuple[Finding, ...] = ()
        try:
            health = verdict(collect_health(shell.connection))
            level = (health.label, LEVEL_STYLES[health.level])
            text = "; ".join([health.sentence, *health.problems])
            warnings = health.warnings
        except ConnectionError as error:
            level, text = ("UNREACHABLE", "bold red"), str(error)
        if (state := (level, text, [warning.nodes for warning in warnings])) != printed:
            printed = state
            shell.print(show.text((time.strftime("%H:%M:%S "), "dim"), level, f": {text}"))
            print_warnings(shell, warnings)
        time.sleep(WATCH_S)
