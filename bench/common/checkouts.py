"""Runs a measuring script in a process that imports dynamo from a given checkout.

The script first prints a line of JSON whose `module` is the path of the dynamo that it imported. It
answers each line of input with another line of JSON, and exits at the end of its input.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from dynamo.bench.results.summary import Json

Request = Callable[[str], Any]


@contextmanager
def run_in(
    checkout: Path, script: Path, *arguments: str, prefix: Sequence[str] = (), extra_path: str = ""
) -> Iterator[tuple[Request, Json]]:
    """Yield a function that sends a line and returns the answer, and the script's first line.

    `prefix` is a command that runs the script, and `extra_path` a further folder of modules.
    """
    path = os.pathsep.join(filter(None, (extra_path, str(checkout))))
    with subprocess.Popen(
        [*prefix, sys.executable, "-P", script, *arguments],
        cwd=checkout,
        env=os.environ | {"PYTHONPATH": path},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        bufsize=0,
        start_new_session=True,  # Ctrl-C must not interrupt its cleanup
    ) as process:

        def receive() -> Any:
            if not (line := process.stdout.readline()):
                raise ValueError(f"could not measure {checkout}: its process exited")
            return json.loads(line)

        def request(what: str) -> Any:
            with suppress(BrokenPipeError):
                process.stdin.write(f"{what}\n".encode())
            return receive()

        try:
            started = receive()
            if not Path(started["module"]).is_relative_to(checkout):
                raise ValueError(f"Python imported {started['module']}, which is not in {checkout}")
            yield request, started
        finally:
            process.communicate()
