"""`dynamo ring`: partition ownership and key placement."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

import click

from dynamo.admin.membership import Membership, fetch_membership
from dynamo.admin.placement import encode_key, key_placement
from dynamo.admin.status import site_statuses
from dynamo.admin.survey import Survey, collect_survey
from dynamo.cli.common import show
from dynamo.cli.common.changing import ALLOW_OVERWRITE, YES
from dynamo.cli.common.shared import BUCKET, GROUP, Shell, command
from dynamo.cli.monitor import ringpicture
from dynamo.client.formatting import escaped
from dynamo.core.base.sort_keys import SortKey


@command(
    examples="""
    dynamo ring                        each node's share, and a partition map
    dynamo ring --key cart:7           the replicas of a key
    dynamo ring --svg ring.svg         save the map as an image
    """
)
@click.option(
    "--key",
    type=show.KeyText(),
    metavar="KEY",
    help="Show the partition, replicas and fallback nodes of KEY.",
)
@click.option(
    "--svg",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Save a diagram of the ring to FILE.",
)
@BUCKET
@GROUP
@ALLOW_OVERWRITE
@YES
def ring(
    shell: Shell, key: SortKey | None, svg: Path | None, bucket: str | None, yes: bool = False
) -> None:
    """Show how partitions are distributed across the nodes.

    PRIMARY is the share of keys for which a node is the first replica, and REPLICA the share that
    it stores. OF TARGET compares REPLICA with the node's ideal share, given weights and zones.

    A primary is not a leader: if it fails, clients use the next replica. In a ring with no more
    nodes than replicas, one node is the primary of every key.
    """
    if key is None and shell.group is not None:
        key = 0  # all keys of a group have the same replicas
    if key is not None and svg is not None:
        raise click.UsageError("--svg cannot be used with --key")
    survey = collect_survey(shell.connection)
    if key is not None:
        _show_key(shell, survey, key_placement(survey.ring, full_key(shell, key, bucket)))
        return
    membership = fetch_membership(shell.connection, survey)
    if svg is not None:
        from dynamo.admin.output_files import check_output, write_output
        from dynamo.cli.monitor.ringsvg import is_diagram
        from dynamo.cli.monitor.ringsvg import svg as drawn

        if not is_diagram(svg):
            check_output(svg, shell.accept_risk)
        write_output(svg, drawn(*ringpicture.build_diagrams(survey, membership)))
    if shell.json:
        shell.emit(_as_json(survey, membership) | ({"svg": str(svg)} if svg else {}))
    elif svg is not None:
        shell.print(f"Wrote {escaped(str(svg))}")
    else:
        for index, diagram in enumerate(ringpicture.build_diagrams(survey, membership)):
            if index:
                shell.print()
            ringpicture.draw(shell, diagram)


# --- a key ----------------------------------------------------------------------------------------


def full_key(shell: Shell, key: SortKey, bucket: str | None) -> bytes:
    """Encode a bucket, the --group if given, and a key as a full key."""
    if shell.group is not None or not isinstance(key, str | bytes):
        return shell.bucket(bucket)._calls.full_key(key)
    return encode_key(shell.connection.options().bucket if bucket is None else bucket, key)


def _show_key(shell: Shell, survey: Survey, where: dict[str, Any]) -> None:
    states = survey.states()
    if shell.json:
        sites = {name: survey.ring.site_of(name) for name in states}
        shell.emit(where | {"states": states, "sites": sites})
        return
    shell.print(
        f"hash {where['hash'][:4]}…{where['hash'][-2:]}   "
        f"partition {where['partition']} of {survey.ring.partitions:,}"
    )
    for name, site in survey.by_site().items():
        if name:
            shell.print(show.text("site ", (name, "bold"), f" ({site.site_state})"))
        for label, field in ("replicas   ", "owners"), ("fallbacks  ", "fallbacks"):
            if nodes := [node for node in where[field] if node in site.ring.nodes]:
                shell.print(show.text(label, *_chain(nodes, states)))


def _chain(names: Sequence[str], states: dict[str, str]) -> list[str | tuple[str, str]]:
    parts: list[str | tuple[str, str]] = []
    for number, name in enumerate(names, 1):
        state = states[name]
        parts += [f"{'   ' if parts else ''}{number} ", (name, "bold"), " "]
        parts.append((state.upper() if state == "down" else state, show.STATE_STYLES[state]))
    return parts


# --- all keys -------------------------------------------------------------------------------------


def _as_json(survey: Survey, membership: Membership) -> dict[str, Any]:
    ring, shares = survey.ring, survey.shares()
    return {
        "cluster": ring.cluster,
        "version": ring.version,
        "partitions": ring.partitions,
        "n": ring.n,
        "sites": [asdict(site) for site in site_statuses(survey, membership)],
        "nodes": [
            {
                "name": name,
                "address": str(address),
                "site": ring.site_of(name),
                "state": survey.state(name),
                "wish": membership.transition(name),
                "primary": shares[name][0],
                "replica": shares[name][1],
            }
            for name, address in ring.nodes.items()
        ],
        "owners": [list(names) for names in ring.owners],
        "moving": membership.moving,
    }
