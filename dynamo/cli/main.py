"""The entry point of `dynamo` and `python -m dynamo`.

Commands are imported lazily, so `dynamo node start` does not load the table renderer or the client,
and Ctrl-C during an import does not print a traceback.
"""

from __future__ import annotations

import atexit
import gc
import io
import os
import sys
from collections.abc import Sequence

from dynamo.cli.command_table import COMPLETE

# Commands whose exit code 0 says that data was saved, restored or checked.
_MUST_FINISH = ("backup", "export", "hosts", "import", "restore", "rollback", "salvage", "verify")


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command; return its exit code."""
    args = list(sys.argv[1:] if argv is None else argv)
    if argv is None:
        _reduce_garbage_collection()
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
        code = _broken_pipe()
        return 1 if args and args[0] in _MUST_FINISH else code
    except KeyboardInterrupt:
        print("Interrupted.", file=sys.stderr)
        return 130


def _reduce_garbage_collection() -> None:
    """Avoid collections during imports and at exit, which take a fifth of a short command's time.

    Objects in reference cycles are not finalized at exit, so commands must close what they open.
    """
    gc.set_threshold(20_000)
    atexit.register(gc.freeze)


def _broken_pipe() -> int:
    """Exit quietly when the output pipe closes, as in `dynamo scan | head`."""
    # What is still buffered would raise again at exit.
    quiet = os.open(os.devnull, os.O_WRONLY)
    for stream in (sys.stdout, sys.stderr):
        os.dup2(quiet, stream.fileno())
    return 0
