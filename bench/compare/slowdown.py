"""Injects a known slowdown into every Python process of one side, for `compare --plant`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

TICK_S = 0.02  # of CPU time, which kernels count in steps of up to 10 ms

# Runs as sitecustomize. The burnt time counts toward the next tick, hence the division.
_SLOWER = """
import signal
from time import thread_time

def burn(signum, frame, burnt_s={tick} * {share} / (1 + {share})):
    until = thread_time() + burnt_s
    while thread_time() < until:
        pass

signal.signal(signal.SIGPROF, burn)
signal.setitimer(signal.ITIMER_PROF, {tick}, {tick})
"""


@contextmanager
def slower(share: float) -> Iterator[str]:
    """Create a folder that slows processes by `share` when it is on their PYTHONPATH."""
    with TemporaryDirectory(prefix="bench-plant-") as folder:
        code = _SLOWER.format(tick=TICK_S, share=share)
        Path(folder, "sitecustomize.py").write_text(code)
        yield folder
