"""Runs seeds in supervised worker processes.

Each worker runs `python -m dynamo.sim.campaigns.worker_pool`, reads one JSON job per line from
standard input, and writes one JSON result for each. The standard library's pools lack three
guarantees:

- A hang or crash fails only that seed. A worker is killed after `limit_s` of CPU time, and the
  campaign continues.
- No worker outlives the parent. A worker exits when its input closes, even during a seed, and only
  the parent receives Ctrl-C.
- A run depends only on its seed (I16). Each worker has its own PYTHONHASHSEED. A job marked `twice`
  is repeated in another worker, and the digests must match.

This is the only simulator module that uses processes, threads or real clocks.
"""

from __future__ import annotations

import contextlib
import gc
import os
import queue
import subprocess
import sys
import sysconfig
import tempfile
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence, Set
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import IO, Self

import msgspec

from dynamo.core.base import groups
from dynamo.sim.bugs import BUGS
from dynamo.sim.campaigns import function_coverage
from dynamo.sim.campaigns.function_coverage import (
    CORE,
    CallRecorder,
    FunctionCoverage,
    implemented_functions,
)
from dynamo.sim.campaigns.jobs import BROKEN, CRASHED, DIFFERS, HUNG, Job, Outcome
from dynamo.sim.runs.features import exercised
from dynamo.sim.runs.simulation import run

LIMIT_S = 600.0  # the largest swarm seeds take about a minute, and longer on a slow machine
COMMAND = ("-m", "dynamo.sim.campaigns.worker_pool")
WALL_TIME_FACTOR = 10  # the real-time limit, as a multiple of the CPU time limit
TICK_S = 0.2
EXIT_WAIT_S = 2.0
TAIL_BYTES = 2_000
GC_THRESHOLD = 200_000  # objects
HASH_SEEDS = 4_294_967_295  # the maximum PYTHONHASHSEED


def run_job(job: Job) -> Outcome:
    """Run a job in this process."""
    began_s = time.process_time()
    with BUGS[job.bug].injected() if job.bug else contextlib.nullcontext():
        calls = CallRecorder(CORE)
        with calls if job.coverage else contextlib.nullcontext():
            report = run(job.scenario(), tracing=job.digest or job.twice, brief=job.brief)
        cpu_s = time.process_time() - began_s
        failed = bool(report.violations)
        return Outcome(
            seed=job.seed,
            failure=BROKEN if failed else "",
            violations=[
                (number, groups.label(key), text) for number, key, text in report.violations
            ],
            digest=report.digest,
            nodes=report.draw.nodes,
            ops=report.ops,
            marks=report.marks,
            steps=report.steps,
            events=report.events,
            simulated_ms=report.simulated_ms,
            broke_ms=report.world.broke_ms,
            retry_siblings=report.retry_siblings,
            cpu_s=cpu_s,
            draw=report.draw.story() if failed else "",
            story=report.story() if failed and job.story else "",
            profile=job.profile,
            bug=job.bug,
            features=exercised(report.draw.features, report.marks),
            exemptions=dict(report.world.oracle.exemptions),
            functions=sorted(calls.functions()),
        )


def core_coverage(called: Set[str]) -> FunctionCoverage:
    """Return the coverage of the core, given the functions that the jobs called.

    The functions that run on import are recorded in a new process.
    """
    on_import = subprocess.check_output(
        [sys.executable, "-P", function_coverage.__file__],
        env=_environment(0),
        text=True,
    )
    defined = implemented_functions(read_sources(CORE))
    return FunctionCoverage(defined, called, set(on_import.splitlines()))


def read_sources(directory: str) -> dict[str, str]:
    """Return the text of each Python file under a directory, by its relative path."""
    return {
        file.relative_to(directory).as_posix(): file.read_text("utf-8")
        for file in Path(directory).rglob("*.py")
    }


# A worker, its process, and one line of output; b"" means end of file.
WorkerOutput = tuple["SeedWorker", "subprocess.Popen[bytes]", bytes]


class SeedWorker:
    """The parent's handle on one worker process."""

    def __init__(
        self, hash_seed: int, results: queue.Queue[WorkerOutput], command: Sequence[str]
    ) -> None:
        self.hash_seed = hash_seed
        self.job: Job | None = None
        self._began_s = self._cpu_s = 0.0  # the job's start time, and the process's CPU time then
        self._next_check_s = 0.0  # the job cannot be overdue before this time
        self._results = results
        self._command = command
        self._popen: subprocess.Popen[bytes] | None = None
        self._stderr: IO[bytes] | None = None  # the process's stderr output
        self._listener: threading.Thread | None = None

    def assign(self, job: Job, limit_s: float) -> None:
        """Send a job to the process, starting one if necessary."""
        popen = self._popen or self._start()
        self.job = job
        self._began_s, self._cpu_s = time.monotonic(), _cpu_s(popen.pid)
        self._next_check_s = self._began_s + limit_s
        assert popen.stdin is not None
        with suppress(BrokenPipeError):  # a crash is detected when its output ends
            popen.stdin.write(msgspec.json.encode(job) + b"\n")
            popen.stdin.flush()

    def is_overdue(self, limit_s: float) -> bool:
        """Return whether the job has used up its CPU time or is blocked indefinitely.

        CPU time is used because other programs may slow the run down.
        """
        now_s = time.monotonic()
        if self.job is None or self._popen is None or now_s < self._next_check_s:
            return False
        left_s = limit_s - (_cpu_s(self._popen.pid) - self._cpu_s)
        self._next_check_s = now_s + left_s
        return left_s <= 0 or now_s - self._began_s > WALL_TIME_FACTOR * limit_s

    def _start(self) -> subprocess.Popen[bytes]:
        self._stderr = tempfile.TemporaryFile()  # noqa: SIM115  closed when the process is stopped
        popen = self._popen = subprocess.Popen(
            [sys.executable, *self._command],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._stderr,
            env=_environment(self.hash_seed),
            process_group=0 if os.name == "posix" else None,  # only the parent handles Ctrl-C
        )
        self._listener = threading.Thread(target=self._listen, args=(popen,), daemon=True)
        self._listener.start()
        return popen

    def _listen(self, popen: subprocess.Popen[bytes]) -> None:
        assert popen.stdout is not None
        with popen.stdout as lines:
            for line in lines:
                self._results.put((self, popen, line))
        self._results.put((self, popen, b""))

    def is_current(self, popen: subprocess.Popen[bytes]) -> bool:
        """Whether this is the worker's current process. Results from a stopped one are ignored."""
        return popen is self._popen

    def stop(self, ended: bool = False) -> str:
        """Stop the process unconditionally, and return how it exited and its last output.

        `ended` means that it has closed its output and is about to exit.
        """
        popen, self._popen = self._popen, None
        self.job = None
        if popen is None or self._stderr is None or self._listener is None:
            return ""
        if ended:
            with suppress(subprocess.TimeoutExpired):
                popen.wait(EXIT_WAIT_S)
        code = popen.poll()
        popen.kill()
        popen.wait()
        self._listener.join()
        assert popen.stdin is not None
        with suppress(BrokenPipeError):
            popen.stdin.close()
        with self._stderr as stderr:
            stderr.seek(max(0, stderr.seek(0, os.SEEK_END) - TAIL_BYTES))
            last = stderr.read().decode(errors="replace")
        how = "killed" if code is None else f"exit code {code}" if code >= 0 else f"signal {-code}"
        return f"{how}\n{last}".rstrip()


class SeedPool:
    """Runs at most `jobs` processes concurrently. Close it, or use it in a `with` block."""

    def __init__(
        self,
        jobs: int,
        *,
        limit_s: float = LIMIT_S,
        hash_seed: int = 1,
        command: Sequence[str] = COMMAND,
    ) -> None:
        self._jobs = jobs
        self.limit_s = limit_s
        self._results: queue.Queue[WorkerOutput] = queue.Queue()
        # Running a seed twice needs two processes, even on one core.
        self.workers = [
            SeedWorker(1 + (hash_seed + i) % HASH_SEEDS, self._results, command)
            for i in range(max(2, jobs))
        ]
        self._reruns: list[tuple[Job, Outcome, SeedWorker]] = []  # to repeat in another worker
        self._first: dict[SeedWorker, tuple[Outcome, SeedWorker]] = {}  # first result of each rerun

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def close(self) -> None:
        """Stop all workers and discard their jobs."""
        for worker in self.workers:
            worker.stop()
        self._reruns.clear()
        self._first.clear()

    def run(self, next_job: Callable[[], Job | None]) -> Iterator[Outcome | None]:
        """Yield outcomes as they arrive, until all jobs are finished.

        `next_job` is called whenever a worker is free, and returns a job, or None if there is none
        now. None is yielded periodically so that the caller can do other work.
        """
        while True:
            self._feed(next_job)
            if not any(worker.job for worker in self.workers):
                return
            try:
                worker, popen, line = self._results.get(timeout=TICK_S)
            except queue.Empty:
                yield None
            else:
                if worker.is_current(popen) and (outcome := self._ended(worker, line)):
                    yield outcome
            for worker in self.workers:
                if worker.is_overdue(self.limit_s):
                    yield self._hung(worker)

    def one(self, job: Job, tick: Callable[[], None] = lambda: None) -> Outcome:
        """Run this job alone; `tick` is called while it runs."""
        jobs = [job]
        for outcome in self.run(lambda: jobs.pop() if jobs else None):
            if outcome is not None:
                return outcome
            tick()
        raise AssertionError("every job has an outcome")

    def _feed(self, next_job: Callable[[], Job | None]) -> None:
        """Give work to idle workers, second runs first."""
        idle = [worker for worker in self.workers if worker.job is None]
        free = self._jobs - (len(self.workers) - len(idle))
        for job, outcome, ran in self._reruns[:]:
            other = next((worker for worker in idle if worker is not ran), None)
            if free > 0 and other is not None:
                self._reruns.remove((job, outcome, ran))
                idle.remove(other)
                self._first[other] = (outcome, ran)
                other.assign(job, self.limit_s)
                free -= 1
        for worker in idle[: max(0, free)]:
            if (new := next_job()) is None:
                return
            worker.assign(new, self.limit_s)

    def _ended(self, worker: SeedWorker, line: bytes) -> Outcome | None:
        """Handle a worker's result or crash (no line). None means the seed is rerun elsewhere."""
        job, worker.job = worker.job, None
        if job is None:  # it crashed while idle; a new one starts when needed
            worker.stop()
            return None
        first = self._first.pop(worker, None)
        if not line:
            return _failed(
                job, CRASHED, f"its worker exited unexpectedly: {worker.stop(ended=True)}"
            )
        outcome = msgspec.json.decode(line, type=Outcome)
        if first is not None:
            earlier, earlier_worker = first
            return _compared(earlier, earlier_worker.hash_seed, outcome, worker.hash_seed)
        if job.twice and not outcome.failure:
            self._reruns.append((job, outcome, worker))
            return None
        return outcome

    def _hung(self, worker: SeedWorker) -> Outcome:
        job, worker.job = worker.job, None
        assert job is not None
        self._first.pop(worker, None)
        worker.stop()
        used = f"{self.limit_s:g} s of CPU time, or {WALL_TIME_FACTOR} times that in elapsed time"
        return _failed(job, HUNG, f"it had not finished after {used}")


def _failed(job: Job, failure: str, story: str) -> Outcome:
    scenario = job.scenario()
    return Outcome(
        job.seed,
        failure,
        nodes=scenario.nodes,
        draw=scenario.story(),
        story=f"{scenario.story()}\n{story}",
        profile=job.profile,
        bug=job.bug,
    )


def _compared(first: Outcome, hash_seed: int, second: Outcome, other: int) -> Outcome:
    """Return the first run's outcome, marked as failed if the second run differed."""
    first.twice = True
    if (first.digest, first.events) != (second.digest, second.events):
        first.failure = DIFFERS
        first.story = (
            f"PYTHONHASHSEED={hash_seed} gave {first.events} events and digest "
            f"{first.digest}, PYTHONHASHSEED={other} {second.events} and {second.digest}"
        )
        first.violations = [("I16", "", first.story)]
    return first


def _cpu_s(pid: int) -> float:
    """Return a process's CPU time or, if the system does not report it, the real time."""
    try:
        return time.clock_gettime((~pid << 3) | 2)  # as clock_getcpuclockid() has it on Linux
    except OSError, AttributeError:
        return time.monotonic()


def _environment(hash_seed: int) -> dict[str, str]:
    """Return an environment in which the worker runs this process's code, even from a checkout.

    Where Python has mimalloc, seeds run faster with it.
    """
    root = str(Path(__file__).resolve().parent.parent.parent.parent)
    paths = [root, *filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))]
    return {
        **({"PYTHONMALLOC": "mimalloc"} if sysconfig.get_config_var("WITH_MIMALLOC") else {}),
        **os.environ,
        "PYTHONHASHSEED": str(hash_seed),
        "PYTHONPATH": os.pathsep.join(dict.fromkeys(paths)),
    }


# --- in the worker ----------------------------------------------------------------------------


def serve() -> None:
    """Run jobs until the input closes, and then exit even in the middle of a job."""
    results = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # keep stray output out of the results
    jobs: queue.Queue[bytes] = queue.Queue()
    threading.Thread(target=_read, args=(jobs,), daemon=True).start()
    # A run keeps most of its objects until it ends, so collecting during it finds little.
    gc.freeze()
    gc.set_threshold(GC_THRESHOLD)
    decode = msgspec.json.Decoder(Job).decode
    while True:
        job = decode(jobs.get())
        try:
            outcome = run_job(job)
        except Exception:
            outcome = _failed(job, CRASHED, traceback.format_exc())
        results.write(msgspec.json.encode(outcome) + b"\n")
        results.flush()
        gc.collect()  # free the whole world, so that the next run reuses cached memory


def _read(jobs: queue.Queue[bytes]) -> None:
    for line in sys.stdin.buffer:
        jobs.put(line)
    os._exit(0)


if __name__ == "__main__":
    serve()
