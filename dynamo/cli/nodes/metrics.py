"""`dynamo metrics`: read a node's Prometheus metrics through its client port."""

from __future__ import annotations

import click

from dynamo.admin.changes import check_member
from dynamo.cli.common.shared import Shell, command
from dynamo.core.base import reports


@command(
    examples="""
    dynamo metrics                     from the first node that responds
    dynamo metrics n2 | grep hints
    """
)
@click.argument("node", metavar="[NODE]", required=False)
def metrics(shell: Shell, node: str | None) -> None:
    """Print a node's metrics in Prometheus format. See `dynamo docs metrics` for their meanings.

    NODE defaults to the first node of the URL that responds. Requires dynamo-ring[metrics], except
    with --json.

    This command uses the client port. To let Prometheus scrape a node over HTTP, set metrics =
    "127.0.0.1:9101" in the [node] section of its configuration file.
    """
    nodes = shell.connection.seeds()
    if node is not None:
        members = shell.connection.nodes()
        check_member(members, node)
        nodes = {node: members[node]}
    replies = shell.connection.transport.status(
        nodes, reports.METRICS, shell.connection.query_timeout, enough=1
    )
    if not replies:
        raise shell.connection.unreachable(nodes)
    report = next(iter(replies.values()))
    if shell.json:
        shell.emit(report)
        return
    from dynamo.client.errors import ConfigurationError
    from dynamo.server.monitoring.exposition import format_metrics, missing_dependency

    if why := missing_dependency():
        raise ConfigurationError(f"{why}. Alternatively, use --json, which does not need it")
    shell.print(format_metrics(report["metrics"]).rstrip("\n"))
