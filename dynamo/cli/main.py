"""The entry point of `dynamo` and `python -m dynamo`, and the command table.

Commands are imported lazily, so `dynamo node start` does not load the table renderer or the client,
and Ctrl-C during an import does not print a traceback.
"""

from __future__ import annotations

import io
import os
import sys
from collections.abc import Sequence

# Command -> the module and the click object in it, imported when the command is used.
COMMANDS = {
    "demo": "dynamo.cli.demo:demo",
    "get": "dynamo.cli.values.reading:get",
    "put": "dynamo.cli.values.writing:put",
    "delete": "dynamo.cli.values.writing:delete",
    "add": "dynamo.cli.values.writing:add",
    "touch": "dynamo.cli.values.expiry:touch",
    "ttl": "dynamo.cli.values.expiry:ttl",
    "watch": "dynamo.cli.values.watching:watch",
    "siblings": "dynamo.cli.values.reading:siblings",
    "resolve": "dynamo.cli.values.writing:resolve",
    "explain": "dynamo.cli.values.explain:explain",
    "bucket": "dynamo.cli.bulk.buckets:bucket",
    "scan": "dynamo.cli.bulk.commands:scan",
    "top": "dynamo.cli.bulk.top:top",
    "range": "dynamo.cli.bulk.ranges:range_",
    "import": "dynamo.cli.bulk.import_command:import_",
    "export": "dynamo.cli.bulk.commands:export",
    "rollback": "dynamo.cli.nodes.rollback:rollback",
    "status": "dynamo.cli.monitor.status:status",
    "health": "dynamo.cli.monitor.health:health",
    "ring": "dynamo.cli.monitor.ring:ring",
    "hints": "dynamo.cli.monitor.status:hints",
    "links": "dynamo.cli.monitor.links:links",
    "gossip": "dynamo.cli.change.transfers:gossip",
    "repair": "dynamo.cli.monitor.repair:repair",
    "cluster": "dynamo.cli.change.cluster:cluster",
    "tasks": "dynamo.cli.change.tasks:tasks",
    "transfers": "dynamo.cli.change.transfers:transfers",
    "doctor": "dynamo.cli.monitor.doctor:doctor",
    "console": "dynamo.cli.console:console",
    "gateway": "dynamo.cli.gateway:gateway",
    "metrics": "dynamo.cli.nodes.metrics:metrics",
    "backup": "dynamo.cli.nodes.backup:backup",
    "restore": "dynamo.cli.nodes.backup:restore",
    "salvage": "dynamo.cli.nodes.salvage:salvage",
    "aside": "dynamo.cli.nodes.aside:aside",
    "node": "dynamo.cli.nodes.node:node",
    "config": "dynamo.cli.nodes.config:config",
    "keys": "dynamo.cli.nodes.keys:keys",
    "sim": "dynamo.cli.simulator.sim:sim",
    "bench": "dynamo.cli.bench:bench",
    "completion": "dynamo.cli.about:completion",
    "version": "dynamo.cli.version:version",
}
# The sections of `dynamo --help`, defined here so that help does not import the commands.
SECTIONS = {
    "Start here": {
        "demo": "Watch a ring survive a node failure and a network partition",
    },
    "Keys and values": {
        "get": "Print the value of a key",
        "put": "Store a value under a key",
        "delete": "Delete a key",
        "add": "Store a value only if the key has none",
        "touch": "Change when a key expires",
        "ttl": "Print the seconds until a key expires",
        "watch": "Print a key or a group, and then each change",
        "siblings": "List the concurrent values of a key",
        "resolve": "Replace the siblings of a key with a single value",
        "explain": "Show each replica's version of a key and why they differ",
    },
    "Many keys": {
        "bucket": "Show or set bucket properties, or empty a bucket",
        "scan": "List keys",
        "range": "List the keys of a group in order",
        "top": "List the largest keys, the keys with most siblings, or the hottest keys",
        "import": "Import JSON, CSV, or the export of another database",
        "export": "Export keys and values as JSON lines",
        "rollback": "Restore a bucket, prefix or key from a backup or export",
    },
    "The ring": {
        "status": "Show all nodes and the health of the ring",
        "health": "Report health as an exit code, or wait for a healthy ring",
        "doctor": "Diagnose problems and suggest fixes",
        "console": "Show health, metrics and keys in a web browser",
        "ring": "Show partition ownership, or the replicas of a key",
        "hints": "Show writes awaiting hinted handoff",
        "links": "Show connectivity and latency between nodes",
        "gossip": "Show whether all nodes agree on the ring state",
        "repair": "Run anti-entropy repair now, or show its progress",
    },
    "Changing the ring": {
        "cluster": "Add, remove and replace nodes: stage, plan, commit",
        "tasks": "Show committed changes; follow, abort or resume one",
        "transfers": "Show partition transfers between nodes",
    },
    "Nodes": {
        "node": "Start, drain, compact or stop a node",
        "backup": "Back up the data of every node",
        "restore": "Restore a node's data from a backup",
        "aside": "Export, restore or purge keys held for operator review",
        "salvage": "Recover readable keys from a data directory",
        "metrics": "Print a node's metrics in Prometheus format",
        "config": "Create, check and show node configuration files",
        "keys": "Manage access keys and their permissions",
    },
    "More": {
        "gateway": "Serve the ring over HTTP, for programs in any language",
        "bench": "Test a ring against a throughput and latency goal",
        "sim": "Search for protocol bugs with the simulator",
        "completion": "Print a shell completion script",
        "version": "Show the versions of this program and of reachable nodes",
    },
}
COMPLETE = "_DYNAMO_COMPLETE"


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command; return its exit code."""
    args = list(sys.argv[1:] if argv is None else argv)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            # A terminal that cannot show a character gets its number, not a traceback.
            stream.reconfigure(errors="backslashreplace")
    try:
        # Imported here: the first 100 ms of a command are imports, and Ctrl-C must be caught there.
        from dynamo.cli.group import complete, dispatch

        if COMPLETE in os.environ:
            return complete(os.environ[COMPLETE])
        return dispatch(args)
    except BrokenPipeError:
        return _broken_pipe()
    except KeyboardInterrupt:
        print("Interrupted.", file=sys.stderr)
        return 130


def _broken_pipe() -> int:
    """Exit quietly when the output pipe closes, as in `dynamo scan | head`."""
    # What is still buffered would raise again at exit.
    quiet = os.open(os.devnull, os.O_WRONLY)
    for stream in (sys.stdout, sys.stderr):
        os.dup2(quiet, stream.fileno())
    return 0
