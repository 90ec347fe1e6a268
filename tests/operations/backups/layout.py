"""Writes the configuration files of a virtual ring. No port in them is ever opened."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from dynamo.server.startup.permit import permit_file
from tests.operations.backups.ring import TIMEOUT_MS

PERMIT = str(1 << 62)  # a random one would make seeds irreproducible
# Short timers, so that hints, transfers and purges fit between two requests of a command.
TUNING = f"""[tuning]
timeout_ms_max = {TIMEOUT_MS}
background_timeout_ms = {TIMEOUT_MS}
replica_timeout_ms = 50
probe_ms = 400
probe_timeout_ms = 60
suspicion_ms = 500
gossip_ms = 200
exchange_ms = 1000
"""


class Layout(NamedTuple):
    """The settings that all nodes of a ring share. Nodes are named n1, n2 and so on."""

    engine: str
    n: int
    partitions: int
    first_port: int = 21_000

    def address(self, name: str, is_peer: bool = False) -> str:
        return f'"127.0.0.1:{self.first_port + 2 * int(name[1:]) + is_peer}"'

    def _entry(self, name: str) -> str:
        client, peer = self.address(name), self.address(name, is_peer=True)
        return f'name = "{name}"\nclient = {client}\npeer = {peer}\n'

    def _head(self, name: str) -> str:
        node = f'[node]\n{self._entry(name)}engine = "{self.engine}"\n'
        return f"{node}{TUNING}[cluster]\nn = {self.n}\npartitions = {self.partitions}\n"

    def write_founders(self, folder: Path, names: list[str]) -> None:
        members = "".join(f"[[members]]\n{self._entry(name)}" for name in names)
        for name in names:
            (folder / f"{name}.toml").write_text(self._head(name) + members)
            permit_file(folder / f"{name}.toml").write_text(PERMIT)

    def write_joiner(self, folder: Path, name: str, members: Iterable[str]) -> None:
        seeds = ", ".join(self.address(member, is_peer=True) for member in members)
        (folder / f"{name}.toml").write_text(f"{self._head(name)}seeds = [{seeds}]\n")
