"""The interface between the world and a client: frames in, frames out, and a timer."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Protocol

from dynamo.core.base.messages import Message
from dynamo.sim.hardware.network import Frame


class Endpoint(Protocol):
    """The world's view of a client."""

    name: str

    def receive(self, now_ms: int, frame: Frame) -> None:
        """Handle a frame. Its body can be bytes if the client was added with `decodes_frames`."""

    def wake(self, now_ms: int) -> None: ...

    def next_due_ms(self) -> int: ...

    def take_outgoing(self) -> list[tuple[str, list[Message]]]: ...

    def unsent(self, now_ms: int, node: str, messages: list[Message]) -> None:
        """Called with messages that were not sent because there is no connection to the node."""

    def connection(self, now_ms: int, node: str, up: bool) -> None:
        """The connection to a node came up, or broke."""


class Stamping(ABC):
    """A client that stamps its frames. The others send their own time, as admin commands do."""

    @abstractmethod
    def stamp(self, node: str) -> tuple[int, int]:
        """Return the fields `boot` and `sent_ms` of a frame that is sent to a node now."""
