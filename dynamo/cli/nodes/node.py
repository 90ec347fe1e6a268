"""`dynamo node`: start, drain, compact and stop a node, and create a ring through it."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import click

from dynamo.cli.common.platforms import require_posix
from dynamo.cli.common.shared import NO_RING, Shell, command, group

CONFIG = click.option(
    "-c",
    "--config",
    type=click.Path(path_type=Path),
    default=Path("dynamo.toml"),
    show_default=True,
    metavar="FILE",
    help="The node's configuration file.",
)


@group(
    examples="""
    dynamo node start                  the node of ./dynamo.toml, until Ctrl-C or SIGTERM
    dynamo node start -c ring/n1.toml
    dynamo node start -c n4.toml --join 127.0.0.1:7101
    dynamo node drain n1
    dynamo node stop -c ring/n1.toml
    """
)
def node() -> None:
    """Start, drain, compact or stop a node, or create a ring."""


@command(
    examples="""
    dynamo node start                  the node of ./dynamo.toml
    dynamo node start -c ring/n1.toml
    dynamo node start -c n4.toml --join 127.0.0.1:7101
    DYNAMO_NODE_DURABILITY=interval dynamo node start -c ring/n1.toml
    """,
    common_help=NO_RING,
)
@CONFIG
@click.option(
    "--join",
    multiple=True,
    metavar="HOST:PORT",
    help="Discover the ring through this peer address. Requires a configuration file without "
    "[[members]].",
)
@click.option(
    "--insecure",
    is_flag=True,
    help="Allow non-loopback addresses without authentication. Any client that can reach a port "
    "has full access.",
)
@click.option(
    "--open-metrics",
    is_flag=True,
    help="Allow a non-loopback node.metrics address. Names and metrics are served there without "
    "authentication.",
)
@click.option(
    "--exit-with-stdin",
    is_flag=True,
    help="Stop when stdin closes, so the node does not outlive its parent. Also exit immediately "
    "if a port is in use.",
)
def start(
    shell: Shell,
    config: Path,
    join: tuple[str, ...],
    insecure: bool,
    open_metrics: bool,
    exit_with_stdin: bool,
) -> int:
    """Run one node in the foreground until SIGTERM or Ctrl-C.

    Prints one line of JSON when ready. Use `dynamo config init` to create the configuration file. A
    joining node announces itself to the ring when it starts, and receives partitions once `dynamo
    cluster join` has been planned and committed.

    No file is needed if DYNAMO_CLUSTER_SEEDS is set: see `dynamo docs containers`. If the node has
    a systemd unit, use `systemctl start` instead.
    """
    # Imported here: this is all that the process of a node needs of the command line.
    from dynamo.admin.node_advice import START, node_advice
    from dynamo.server.main import start as run

    return run(config, exit_with_stdin, join, insecure, open_metrics, partial(node_advice, START))


@command(
    examples="""
    dynamo node bootstrap -c n1.toml
    kubectl exec dynamo-0 -- dynamo node bootstrap
    """,
    common_help=NO_RING | {"timeout": "How long to wait for the ring. Default: 2m."},
)
@CONFIG
def bootstrap(shell: Shell, config: Path) -> int:
    """Create a new, empty ring through one running node.

    Run it once, on the machine or in the container of one initial member or founder. The other
    nodes then join. Refuses if the node has or finds a ring. The first start after `dynamo config
    init` does not need it.

    Never run it automatically. If the nodes' disks are not mounted, it creates a second ring.
    """
    require_posix("dynamo node bootstrap")
    from dynamo.cli.nodes.bootstrapping import bootstrap as run

    return run(shell, config)


@command(
    examples="""
    dynamo node stop                   the node of ./dynamo.toml
    dynamo node stop -c ring/n1.toml
    """,
    common_help={
        "url": "Ring to ask whether stopping is safe. Default: that of the configuration file.",
        "timeout": "How long to wait for the process to exit. Default: 30s.",
    },
)
@CONFIG
@click.option("--force", is_flag=True, help="Stop the node even if some keys would lose a quorum.")
def stop(shell: Shell, config: Path, force: bool) -> int:
    """Stop a node gracefully and wait for it to exit.

    Run it on the node's machine. Refuses with exit code 8 if some keys would have fewer than W live
    replicas with free disk space, or fewer than R synced ones. It also refuses if the node is
    serving on another machine. Succeeds if the node is not running. Exits with 7 if the node does
    not stop in time.
    """
    from dynamo.cli.nodes.stopping import stop as run

    return run(shell, config, force)


@command(
    examples="""
    dynamo node drain n3               before a planned stop
    dynamo node drain n3 --off         accept requests again
    """,
    common_help={"timeout": "How long to wait for the delivery of hints. Default: 1m."},
)
@click.argument("name", metavar="NODE")
@click.option("--off", is_flag=True, help="End the drain and accept client requests again.")
@click.option("--dry-run", is_flag=True, help="Show what would be done without doing it.")
@click.option("--yes", is_flag=True, help="Skip the confirmation prompt.")
def drain(shell: Shell, name: str, off: bool, dry_run: bool, yes: bool = False) -> int:
    """Stop NODE from accepting client requests, and deliver its hints.

    Returns when the only remaining hints are for nodes that are down. The node remains a member and
    keeps its replicas. To decommission it, use `dynamo cluster leave`.

    Warns if no other node of its site accepts client requests, and asks at a terminal. To check
    first, use `dynamo health --without NODE`.
    """
    from dynamo.cli.nodes.draining import drain as run

    return run(shell, name, off, dry_run)


@command(
    examples="""
    dynamo node compact                every node, one after another
    dynamo node compact n3
    """
)
@click.argument("names", nargs=-1, metavar="[NODE]...")
def compact(shell: Shell, names: tuple[str, ...]) -> int:
    """Reclaim the disk space of deleted and overwritten values now.

    Compacts each NODE in turn, or by default every node. Nodes also do this automatically when
    their data shrinks. They keep serving requests while they compact. Interrupting this command
    does not stop a compaction that has started.
    """
    from dynamo.cli.nodes.compact import compact as run

    return run(shell, names)


for verb in (start, bootstrap, drain, compact, stop):
    node.add_command(verb)
