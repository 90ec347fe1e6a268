"""Run a command that serves HTTP."""

import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def serving(*args: str, **options) -> Iterator[tuple[subprocess.Popen, str]]:
    """Run `dynamo ARGS`, and yield its process and the link that it prints. Ctrl-C ends it."""
    command = [sys.executable, "-m", "dynamo", *args]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, **options) as process:
        try:
            link = process.stdout.readline().strip()
            assert link.startswith(("http://127.0.0.1:", "https://127.0.0.1:")), link
            yield process, link
        finally:
            process.send_signal(signal.SIGINT)
            try:
                process.wait(60)
            finally:
                process.kill()


@contextmanager
def served(*args: str, **options) -> Iterator[str]:
    """Like `serving`, but yield only the link, and require exit status 0."""
    with serving(*args, **options) as (process, link):
        yield link
    assert process.returncode == 0
