"""The class of a node's sockets. Its base is not a native class, so it is not compiled."""

from __future__ import annotations

import zmq
import zmq.backend


class LeanSocket(zmq.Socket[bytes]):
    """A socket whose `send` skips pyzmq's wrapper, which only adds options for draft sockets."""

    send = zmq.backend.Socket.send  # type: ignore[assignment]
