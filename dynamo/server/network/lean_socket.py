"""The class of a node's sockets."""

from __future__ import annotations

import zmq
import zmq.backend


class LeanSocket(zmq.Socket[bytes]):
    """A socket whose `send` skips pyzmq's wrapper, which only adds options for draft sockets."""

    send = zmq.backend.Socket.send  # type: ignore[assignment]
