"""Runs the commands of a part."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys
from pathlib import Path

from bench.common.machine import ROOT
from bench.manual.parts import Run
from bench.results import files
from dynamo.bench.results.summary import Json

# 1 is also the exit code for a missed goal, and 5 is that for an invalid result.
EXIT_CODES_WITH_RESULT = (0, 1, 5)


class RunFailed(ValueError):
    """A command did not produce a usable result."""


def measure(run: Run, is_fast: bool, folder: Path) -> Json:
    """Return the checked result of a run. It also saves its report and plots in `folder`."""
    words = run.words(is_fast)
    _python([*words, "--out", str(folder), "--png"])
    if not files.locate(str(folder)).is_file():
        raise RunFailed(f"{shlex.join(words)} saved no result")
    result = files.read(str(folder))
    if problem := run.check(result):
        raise RunFailed(problem)
    return result


def _python(words: list[str]) -> None:
    """Run `python -m WORDS`. Its output is progress, and goes to standard error."""
    print(f"$ python -m {shlex.join(words)}", file=sys.stderr, flush=True)
    unwanted = ("DYNAMO_", "PYTHONDONTWRITEBYTECODE")
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(unwanted)}
    with subprocess.Popen(
        [sys.executable, "-m", *words],
        cwd=ROOT,
        env=inherited | {"PYTHONPATH": str(ROOT)},
        stdin=subprocess.DEVNULL,
        stdout=2,
        process_group=0,  # so that it gets exactly one signal, however this process is stopped
        # A shell that starts this process in the background makes it ignore SIGINT.
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
    ) as process:
        try:
            process.wait()
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGINT)
                process.wait()
    if process.returncode not in EXIT_CODES_WITH_RESULT:
        raise RunFailed(f"{shlex.join(words)} exited with {process.returncode}")
