"""Preview the effect of removing a node before the user confirms it."""

from __future__ import annotations

from dynamo.admin.site_lag import measure_lag
from dynamo.admin.survey import Survey, collect_survey
from dynamo.cli.common import show
from dynamo.cli.common.shared import Shell
from dynamo.client.formatting import duration_text, join_words, plural


def preview(shell: Shell, node: str, force: bool, discard: bool) -> None:
    """Print the node's state, ownership, hints and remaining replicas; silent with --json."""
    if shell.json:
        return
    survey = collect_survey(shell.connection)
    if node not in survey.ring.nodes:
        return  # it owns no partitions, so no data can be lost
    state = survey.state(node)
    silent_s = survey.silent_s(node)
    since = f" {duration_text(silent_s)}" if state != "up" and silent_s is not None else ""
    primary, replica = survey.shares()[node]
    shell.print(
        show.text(
            (node, "bold"),
            "  ",
            (state.upper() + since if state == "down" else state, show.STATE_STYLES[state]),
            f"   primary for {100 * primary:.1f} % of the keys, replica for {100 * replica:.1f} %",
        )
    )
    shell.print(show.text(f"  {_remaining_replicas(survey, node)}"))
    if survey.ring.is_multi_site and (site := survey.ring.site_of(node)):
        shell.print(
            show.text(f"  In site {site}: {_remaining_replicas(survey.by_site()[site], node)}")
        )
    if waiting := survey.hints_for().get(node):
        shell.print(
            f"  {plural(waiting, 'hint')} pending for it will go to the new replicas instead."
        )
    if force:
        shell.print("  With --force, any data stored only on this node is abandoned.")
    if discard:
        shell.print("  With --discard, its data cannot be restored if it ever comes back.")
    shell.print()


def preview_site(shell: Shell, site: str) -> None:
    """Print which writes removing a site would lose; silent with --json."""
    if shell.json:
        return
    survey = collect_survey(shell.connection)
    nodes = [name for name in survey.ring.nodes if survey.ring.site_of(name) == site]
    shell.print(show.text((site, "bold"), f"  {join_words(nodes)}"))
    shell.print("  Writes that have not reached another site are abandoned.")
    for lag in measure_lag(shell.connection, survey):
        if lag.source == site:
            shell.print(show.text(f"  {lag.message}."))
    if responding := [name for name in nodes if name in survey.replies]:
        warning = f"  The site is cut off but running: {join_words(responding)} responded."
        shell.print(show.text((warning, "bold red")))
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
        return f"{part:.1f} % of the keys have no other live replica."
    least = min(left)
    return f"Each of its partitions has at least {plural(least, 'other live replica')}."
