"""Reads the greeting of a ZeroMQ server, which shows whether it requires authentication."""

from __future__ import annotations

import socket

ZMTP_3 = b"\xff" + bytes(8) + b"\x7f\x03"  # begins a greeting; the server then completes its own


def security_mechanism(place: str, wait_s: float) -> str | None:
    """Return the mechanism in a ZeroMQ server's greeting, such as CURVE.

    Returns "" if the connection ends before that, and None after a timeout.
    """
    host, _, port = place.rpartition(":")
    try:
        with socket.create_connection((host.strip("[]"), int(port)), wait_s) as connection:
            connection.sendall(ZMTP_3)
            with connection.makefile("rb") as received:
                return received.read(32)[12:].rstrip(b"\0").decode(errors="replace")
    except OSError as error:
        return None if isinstance(error, TimeoutError) else ""
