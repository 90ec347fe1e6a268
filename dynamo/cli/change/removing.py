"""Preview the effect of removing a node before the user confirms it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dynamo.admin.site_lag import measure_lag
from dynamo.admin.survey import Survey, collect_survey
from dynamo.cli.common import show
from dynamo.cli.common.shared import Shell
from dynamo.client.formatting import duration_text, join_words, plural

if TYPE_CHECKING:
    from rich.text import Text

NO_REPLICA = "no other live replica."


def preview(shell: Shell, node: str, force: bool, discard: bool) -> None:
    """Print the node's state, ownership, hints and remaining replicas."""
    survey = collect_survey(shell.connection)
    if node not in survey.ring.nodes:
        return  # it owns no partitions, so no data can be lost
    state = survey.state(node)
    silent_s = survey.silent_s(node)
    since = f" {duration_text(silent_s)}" if state != "up" and silent_s is not None else ""
    primary, replica = survey.shares()[node]
    title = show.text(
        (node, "bold"),
        "  ",
        (state.upper() + since if state == "down" else state, show.STATE_STYLES[state]),
        f"   primary for {100 * primary:.1f} % of the keys, replica for {100 * replica:.1f} %",
    )
    facts = [_remaining_replicas(survey, node)]
    losses = [facts.pop()] if facts[0].endswith(NO_REPLICA) else []
    if survey.ring.is_multi_site and (site := survey.ring.site_of(node)):
        facts.append(f"In site {site}: {_remaining_replicas(survey.by_site()[site], node)}")
    if waiting := survey.hints_for().get(node):
        facts.append(
            f"{plural(waiting, 'hint')} pending for it will go to the new replicas instead."
        )
    if force:
        losses.append("With --force, any data stored only on this node is abandoned.")
    if discard:
        losses.append("With --discard, its data cannot be restored if it ever comes back.")
    _print_losses(shell, title, facts, losses)


def preview_site(shell: Shell, site: str) -> None:
    """Print which writes removing a site would lose, and warn if it is running."""
    survey = collect_survey(shell.connection)
    nodes = [name for name in survey.ring.nodes if survey.ring.site_of(name) == site]
    losses = ["Writes that have not reached another site are abandoned."]
    losses += [f"{x.message}." for x in measure_lag(shell.connection, survey) if x.source == site]
    _print_losses(shell, show.text((site, "bold"), f"  {join_words(nodes)}"), [], losses)
    if responding := [name for name in nodes if name in survey.replies]:
        shell.warn(f"The site is cut off but running: {join_words(responding)} responded.")


def _print_losses(shell: Shell, title: Text, facts: list[str], losses: list[str]) -> None:
    shell.add_warnings(losses)
    if not shell.json:
        shell.print(title)
        for line in (*facts, *losses):
            shell.print(show.text(f"  {line}"))
        shell.print()


def _remaining_replicas(survey: Survey, node: str) -> str:
    """Describe how many live replicas of the node's partitions remain."""
    up = [name for name in survey.states() if name not in survey.unavailable and name != node]
    held = [owners for owners in survey.ring.owners if node in owners]
    if not held:
        return "It owns no partitions."
    left = [sum(name in up for name in owners) for owners in held]
    bare = left.count(0)
    if bare:
        part = 100 * bare / len(survey.ring.owners)
        return f"{part:.1f} % of the keys have {NO_REPLICA}"
    least = min(left)
    return f"Each of its partitions has at least {plural(least, 'other live replica')}."
