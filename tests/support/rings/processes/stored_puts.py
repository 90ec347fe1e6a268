"""Make node processes log each put that they coordinate and store, and whether it is a retry.

Both clients and forwarding nodes resend puts, so only the coordinators see every attempt. This file
is also the nodes' `sitecustomize` module.
"""

import os
import shutil
import sys
from pathlib import Path

LOG_NAME = "stored-puts"


def install(folder: Path, monkeypatch) -> None:
    """Apply to the nodes that start from now on. They write their log into `folder`."""
    shutil.copy(__file__, folder / "sitecustomize.py")
    monkeypatch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)


def read(folder: Path) -> list[tuple[bytes, bool]]:
    """Return the payload of each stored attempt, and whether it was a retry."""
    lines = [line.split(",") for line in (folder / LOG_NAME).read_text().splitlines()]
    return [(bytes.fromhex(payload), is_retry == "True") for payload, is_retry in lines]


def _log_stored_puts() -> None:
    from dynamo.core.coordinator.fanout import Fanout

    log = os.open(Path(__file__).with_name(LOG_NAME), os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    begin = Fanout.begin

    def log_and_begin(self, op) -> None:
        is_retry = bool(op.request.attempt or op.maybe_applied)
        os.write(log, f"{op.request.value.hex()},{is_retry}\n".encode())
        begin(self, op)

    Fanout.begin = log_and_begin


if __name__ == "sitecustomize" and "node" in sys.orig_argv:
    _log_stored_puts()
