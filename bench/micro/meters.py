"""Measures work in units that do not depend on the speed or load of the machine."""

from __future__ import annotations

import asyncio
import ctypes
import selectors
import subprocess
import sys
from pathlib import Path
from types import CodeType
from typing import Protocol

import zmq

# The benchmarks themselves, and the I/O libraries, whose internals change in patch releases.
UNCOUNTED = (
    f"{Path(__file__).parents[1]}/",
    f"{Path(asyncio.__file__).parent}/",
    f"{Path(zmq.__file__).parent}/",
    selectors.__file__,
)
CALLGRIND_REQUESTS = """
#include <valgrind/callgrind.h>
void instrument(void) { CALLGRIND_START_INSTRUMENTATION; }
void toggle(void) { CALLGRIND_TOGGLE_COLLECT; }
void finish(void) { CALLGRIND_DUMP_STATS; CALLGRIND_STOP_INSTRUMENTATION; }
"""


class Meter(Protocol):
    """Counts work between each `start` and the next `stop`."""

    frame_bytes: int  # set by a workload that also counts its traffic

    def start(self) -> None: ...
    def stop(self) -> None: ...


class WorkMeter:
    """Counts each function's bytecodes, and its calls of Python and C functions."""

    def __init__(self) -> None:
        # By id, because hashing a code object is slow. `functions` keeps the ids in use.
        self.functions: dict[int, CodeType] = {}
        self.bytecodes: dict[int, int] = {}
        self.calls = self.frame_bytes = 0

    def start(self) -> None:
        monitoring = sys.monitoring
        tool, events = monitoring.PROFILER_ID, monitoring.events
        monitoring.use_tool_id(tool, "bench")
        monitoring.register_callback(tool, events.INSTRUCTION, self._on_bytecode)
        monitoring.register_callback(tool, events.CALL, self._on_call)
        monitoring.set_events(tool, events.INSTRUCTION | events.CALL)

    def stop(self) -> None:
        sys.monitoring.set_events(sys.monitoring.PROFILER_ID, 0)
        sys.monitoring.free_tool_id(sys.monitoring.PROFILER_ID)

    def _on_bytecode(self, code: CodeType, offset: int) -> object:
        try:
            self.bytecodes[id(code)] += 1
        except KeyError:
            if code.co_filename.startswith(UNCOUNTED):
                return sys.monitoring.DISABLE
            self.functions[id(code)], self.bytecodes[id(code)] = code, 1
        return None

    def _on_call(self, code: CodeType, offset: int, callee: object, argument: object) -> None:
        self.calls += id(code) in self.functions


class InstructionMeter:
    """Counts machine instructions, in a process that `run_under_callgrind` has started."""

    def __init__(self, folder: Path) -> None:
        self._folder, self.frame_bytes = folder, 0
        self._requests = ctypes.PyDLL(str(folder / "requests.so"))
        self.stop = self._requests.toggle

    def start(self) -> None:
        self._requests.instrument()
        self._requests.toggle()

    def finish(self) -> int:
        """Return the number of instructions."""
        self._requests.finish()
        (dump,) = self._folder.glob("callgrind.*")
        total = dump.read_text("utf-8").rpartition("\ntotals:")[2]
        dump.unlink()
        return int(total)


def run_under_callgrind(command: list[str], folder: Path) -> int:
    """Run a command that uses `InstructionMeter(folder)`, and return its exit code."""
    build = ["cc", "-shared", "-fPIC", "-xc", "-", "-o", str(folder / "requests.so")]
    subprocess.run(build, input=CALLGRIND_REQUESTS, text=True, check=True)
    valgrind = ["valgrind", "-q", "--tool=callgrind", "--instr-atstart=no", "--collect-atstart=no"]
    output = f"--callgrind-out-file={folder}/callgrind"
    return subprocess.run(["env", "PYTHONHASHSEED=1", *valgrind, output, *command]).returncode
