"""Sends the messages of simulated clients and schedules their timers."""

from __future__ import annotations

from collections.abc import Callable

from dynamo.core.base.messages import Message
from dynamo.sim.cluster.clones import Clones
from dynamo.sim.cluster.world_control import WorldControl
from dynamo.sim.hardware.endpoint import Endpoint, Stamping
from dynamo.sim.hardware.machine import NEVER_MS

Transmit = Callable[[str, int, int, str, list[Message], bool], None]


class ClientScheduler:
    """Drives the clients of a world: sends their messages and runs their timers."""

    def __init__(
        self, world: WorldControl, clones: Clones, transmit: Transmit, notice_lost: bool
    ) -> None:
        self.clients: dict[str, Endpoint] = {}
        self.decodes_frames: dict[str, bool] = {}
        # Nodes identify a client by a token, which is its encoded name.
        self.tokens: dict[str, bytes] = {}
        self.names: dict[bytes, str] = {}
        self._world = world
        self._clones = clones
        self._transmit = transmit
        self._notice_lost = notice_lost
        self._wakes: dict[str, int] = {}

    def add(self, client: Endpoint, decodes_frames: bool) -> None:
        name = client.name
        self.clients[name] = client
        self.decodes_frames[name] = decodes_frames
        self.tokens[name] = name.encode()
        self.names[name.encode()] = name
        self._wakes[name] = NEVER_MS

    def attend(self, client: Endpoint) -> None:
        now_ms, name, more = self._world.now_ms, client.name, True
        while more:
            more = False
            for node, messages in client.take_outgoing():
                receiver = self._clones.taker(name, node, messages)
                host = self._world.at_home(receiver)
                if self._notice_lost and host is not None and host.node is None:
                    client.unsent(now_ms, node, messages)
                    more = True  # the client may have chosen another node
                    continue
                if self._world.logging:
                    self._world.log.append((now_ms, "client", name, node, messages))
                boot, sent_ms = client.stamp(node) if isinstance(client, Stamping) else (0, now_ms)
                self._transmit(name, boot, sent_ms, receiver, messages, False)
        due_ms = client.next_due_ms()
        if due_ms <= now_ms:
            due_ms = now_ms + 1
        if due_ms < self._wakes[name]:
            self._wakes[name] = due_ms
            self._world.at(due_ms, self._wake, client)

    def _wake(self, client: Endpoint) -> None:
        if self._wakes[client.name] <= self._world.now_ms:
            self._wakes[client.name] = NEVER_MS
            client.wake(self._world.now_ms)
            self.attend(client)

    def notify_clients(self, name: str, up: bool) -> None:
        if self._notice_lost:
            for client in self.clients.values():
                self._world.at(self._world.now_ms + 1, self._notify, client, name, up)

    def _notify(self, client: Endpoint, name: str, up: bool) -> None:
        client.connection(self._world.now_ms, name, up)
        self.attend(client)
