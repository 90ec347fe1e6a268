"""`dynamo health`: report health as an exit code, wait for it, or watch it."""

from __future__ import annotations

import time

import click

from dynamo.admin.health.collect import collect_basic
from dynamo.admin.health.findings import CHANGING, HEALTHY, RECOVERING, Facts
from dynamo.admin.health.verdict import Verdict, verdict
from dynamo.admin.status import status_json
from dynamo.cli.common import exits, show
from dynamo.cli.common.shared import DURATION, Shell, command
from dynamo.cli.monitor.status import LEVEL_STYLES, print_verdict
from dynamo.client.formatting import escaped

POLL_S, WATCH_S = 0.25, 1.0
SAY_EVERY_S = 5.0


@command(
    examples="""
    dynamo health                      exit code 0: healthy, 5: not
    dynamo health --wait 30s           wait up to 30 s for a healthy ring
    dynamo health --watch              print a line on every change
    """
)
@click.option("--wait", type=DURATION, metavar="TIME", help="Wait up to TIME for a healthy ring.")
@click.option("--watch", is_flag=True, help="Print every change in health until Ctrl-C.")
def health(shell: Shell, wait: float | None, watch: bool) -> int:
    """Check that all nodes are up, connected, synced since startup, and have no pending hints.

    Also checks that no partition is moving and that all nodes agree on the ring state. Exits with 0
    if the ring is healthy, 5 if it is not, and 3 if no node is reachable.
    """
    if watch and (wait is not None or shell.json):
        raise click.UsageError("--watch cannot be used with --wait or --json")
    if watch:
        _watch(shell)
    facts, judged = _await(shell, wait or 0.0)
    if shell.json:
        shell.emit(
            {"healthy": judged.level == HEALTHY} | status_json(facts.found, facts.known, judged)
        )
    else:
        print_verdict(shell, judged, judged.fix)
    return exits.OK if judged.level == HEALTHY else exits.UNHEALTHY


def _await(shell: Shell, wait: float) -> tuple[Facts, Verdict]:
    """Poll until the ring is healthy or `wait` seconds pass, reporting problems meanwhile."""
    deadline = time.monotonic() + wait
    said, said_at = "", time.monotonic()
    while True:
        last = time.monotonic() + POLL_S >= deadline
        judged = None
        try:
            facts = collect_basic(shell.connection)
            judged = verdict(facts)
            if judged.level == HEALTHY or last:
                return facts, judged
        except ConnectionError:
            if last:  # still unreachable at the deadline
                raise
        now = _amiss(judged) if judged else "no node can be reached yet"
        if now != said and (not said or time.monotonic() - said_at > SAY_EVERY_S):
            shell.say(f"waiting: {escaped(now)}")
            said, said_at = now, time.monotonic()
        time.sleep(POLL_S)


def _amiss(judged: Verdict) -> str:
    """Describe on one line why the ring is not healthy."""
    if judged.level in (RECOVERING, CHANGING):
        return "; ".join(judged.problems)
    return "; ".join([judged.sentence.rstrip("."), *judged.problems])


def _watch(shell: Shell) -> None:
    said = ""
    while True:
        judged = None
        try:
            judged = verdict(collect_basic(shell.connection))
            now = f"{judged.level.upper()}: {'; '.join([judged.sentence, *judged.problems])}"
        except ConnectionError as error:
            now = f"UNREACHABLE: {error}"
        if now != said:
            said = now
            level, _, rest = now.partition(":")
            style = LEVEL_STYLES[judged.level] if judged else "bold red"
            clock = time.strftime("%H:%M:%S ")
            shell.print(show.text((clock, "dim"), (level, style), f":{rest}"))
        time.sleep(WATCH_S)
