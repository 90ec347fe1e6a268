"""Restores backups into an empty virtual ring, in each of the ways that the manual describes."""

from __future__ import annotations

import random
import re
import shutil
from contextlib import closing
from pathlib import Path

from dynamo.core.node import Node
from tests.operations.backups.catalog import USABLE, Result, Violation, parts_of, require
from tests.operations.backups.layout import Layout
from tests.operations.backups.ledger import Contents
from tests.operations.backups.ring import BackupSimulatedRing

CLONE_PORT = 22_000
SETTLE_MS = 60_000  # after concurrent commits, a ring can wait 100 gossip rounds before it replans
WAYS = ("with its own secret", "with the current secret", "as a clone")


def restore_and_read(
    source: BackupSimulatedRing, layout: Layout, directory: Path, keys: list[bytes], way: str
) -> tuple[Contents, int]:
    """Return the contents of a ring that is restored from a backup, and when they were read."""
    parts = {part.name: part for part in parts_of(directory)}
    rng = random.Random(source.rng.random())
    with closing(BackupSimulatedRing(source.folder.with_name("drill"), rng, source.now_ms)) as ring:
        if way == "as a clone":
            names = _configure_clone(ring, layout._replace(first_port=CLONE_PORT), parts)
        else:
            names = list(parts)
            holder = source.folder if way == "with the current secret" else min(parts.values())
            shutil.copy(holder / "cluster.secret", ring.folder)
            for name, part in parts.items():
                shutil.copy(part / "node.toml", ring.folder / f"{name}.toml")
        for name in filter(parts.get, names):
            result = _restore(ring, parts[name])
            require(not result.code, USABLE, result)
        for name in names:
            ring.add(name)
        ring.start(names)
        had_loss = any(map(_has_permanent_loss, ring.nodes.values()))  # before their first step
        if not ring.settle(SETTLE_MS):
            raise Violation(USABLE, f"the ring does not converge: {ring.command('health')}")
        if had_loss:  # reads of the lost ranges fail until it is accepted
            result = ring.command("repair", "accept")
            require(not result.code and ring.settle(SETTLE_MS), USABLE, result)
        return ring.read(keys), ring.wall_ms


def _has_permanent_loss(node: Node) -> bool:
    return any(x.permanent for losses in node.replica.ledger.losses.values() for x in losses)


def _restore(ring: BackupSimulatedRing, part: Path, *options: str) -> Result:
    return ring.command("restore", part, "-c", ring.folder / f"{part.name}.toml", *options)


def _configure_clone(
    ring: BackupSimulatedRing, layout: Layout, parts: dict[str, Path]
) -> list[str]:
    """Configure a node for each part, or the nodes that `restore` asks for. Return their names."""
    names = list(parts)
    layout.write_founders(ring.folder, names)
    refusal = _restore(ring, parts[names[0]], "--dry-run").err
    if asked := re.search(r"the source ring has the nodes (.*?), but", refusal):
        names = asked[1].split(", ")
        layout.write_founders(ring.folder, names)
    return names
