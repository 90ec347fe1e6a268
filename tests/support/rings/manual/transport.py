"""Run operator commands against in-process nodes, through a replacement for `AdminTransport`."""

from __future__ import annotations

import json
import threading
from collections.abc import Mapping
from typing import Any

import pytest

from dynamo.cli.common import exits
from dynamo.cli.main import main
from dynamo.core.base import messages as m
from dynamo.core.cluster import ring
from dynamo.net.addresses import Address
from tests.support.commands import Out
from tests.support.rings.manual.base import ManualRing
from tests.support.rings.manual.removed_node import RemovalManualRing


def locked(function):
    """Serialize calls, because `doctor` sends its queries from several threads."""
    lock = threading.RLock()

    def call(*args):
        with lock:
            return function(*args)

    return call


class ManualTransport:
    """An `AdminTransport` that talks to the nodes of a `ManualRing` instead of using sockets."""

    def __init__(self, manual_ring: ManualRing) -> None:
        self.manual_ring = manual_ring

    @locked
    def _ask(self, address: Address, kind: type[m.Message], *rest: Any) -> m.Message | None:
        manual_ring = self.manual_ring
        name = f"n{address.port - 7000}"
        if name not in manual_ring.nodes:
            return None
        manual_ring._req += 1
        return manual_ring._ask(name, kind(manual_ring._req, 1_000, *rest), 3)

    def ring(self, nodes: Mapping[str, Address], timeout: float) -> dict[str, m.Message]:
        replies = {name: self._ask(address, m.Ring, 0) for name, address in nodes.items()}
        return {name: answer for name, answer in replies.items() if answer}

    def status(
        self, nodes: Mapping[str, Address], what: str, timeout: float
    ) -> dict[str, dict[str, Any]]:
        replies = {name: self._ask(address, m.Status, what) for name, address in nodes.items()}
        return {name: json.loads(answer.body) for name, answer in replies.items() if answer}

    def change(
        self, address: Address, verb: str, body: Mapping[str, Any], timeout: float
    ) -> tuple[bool, dict[str, Any]] | None:
        answer = self._ask(address, m.Change, verb, json.dumps(body).encode())
        return (bool(answer.done), json.loads(answer.body)) if answer else None


class AddressedManualRing(RemovalManualRing):
    def member(self, name: str) -> ring.Member:
        return ring.Member(name, "127.0.0.1", 7000 + int(name[1:]), 8000 + int(name[1:]))


def use_transport(monkeypatch: pytest.MonkeyPatch, transport: Any) -> None:
    monkeypatch.setattr("dynamo.admin.transport.AdminTransport", lambda key=None: transport)
    monkeypatch.setattr("dynamo.admin.quarantine.POLL_S", 0)
    monkeypatch.delenv("DYNAMO_URL", raising=False)
    monkeypatch.setenv("COLUMNS", "80")


def run_cli(capsys: Out, *argv: str, code: int = exits.OK) -> str:
    capsys.readouterr()
    assert main(list(argv)) == code
    out, err = capsys.readouterr()
    return " ".join((out + err).split())
