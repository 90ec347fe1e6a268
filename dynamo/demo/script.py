"""The scripted demo, with plain text output for pipes and CI.

A failed check is marked with "!" and makes the exit code 1.
"""

from __future__ import annotations

import shutil
import textwrap
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from dynamo.admin.progress import wait_until
from dynamo.demo.ring import CART, NODES, SIDES, DemoRing, SideWrite, cart_text, names_text
from dynamo.demo.traffic import Counts

WIDTH_MAX = 100
INDENT = 9
# Minimum duration of a fault, so that the background load is exposed to it.
FAULT_S = 4.0
HINTS_WITHIN_S = 15.0
LOAD_LINE_EVERY_S = 2.0
# A few calls may time out on a busy machine without failing the demo.
FAILED_PER_CENT_MAX = 1


class Transcript:
    """Prints lines with the elapsed time, and records failed checks in `failures`."""

    def __init__(self, write: Callable[[str], None]) -> None:
        self.failures: list[str] = []
        self._write = write
        self._began = time.monotonic()
        self._width = min(WIDTH_MAX, shutil.get_terminal_size((WIDTH_MAX, 24)).columns)

    @property
    def seconds(self) -> float:
        return time.monotonic() - self._began

    def print(self, text: str, mark: str = " ") -> None:
        """Print a line with a timestamp."""
        self._wrapped(f"{self.seconds:5.1f} s {mark}", text)

    def print_continuation(self, text: str) -> None:
        """Print a continuation line."""
        self._wrapped(" " * INDENT, text)

    def check(self, holds: bool, text: str) -> bool:
        """Print the result of a check, and record it if it failed."""
        if not holds:
            self.failures.append(text)
        self.print(text, " " if holds else "!")
        return holds

    def _wrapped(self, head: str, text: str) -> None:
        lines = textwrap.wrap(text, max(20, self._width - INDENT), break_on_hyphens=False)
        self._write(head + lines[0])
        for line in lines[1:]:
            self._write(" " * INDENT + line)


class Scenario:
    """The scripted scenario. `results` collects the results for --json."""

    def __init__(
        self,
        demo_ring: DemoRing,
        transcript: Transcript,
        timeout: float,
        defer_signals: Callable[[], AbstractContextManager[None]] = nullcontext,
    ) -> None:
        """`defer_signals` defers signals while a node is starting."""
        self._defer_signals = defer_signals
        self._demo_ring = demo_ring
        self._transcript = transcript
        self._timeout = timeout
        self.results: dict[str, Any] = {}

    def play(self) -> None:
        """Load, kill, restart, partition, heal, resolve and verify."""
        self._nodes()
        self._load()
        self._demo_ring.traffic.switch(True)
        self._transcript.print(
            "Reads and writes are now running in the background. Acknowledged writes are "
            "recorded and will be verified at the end."
        )
        self._kill()
        self._restart()
        self._split()
        self._heal()
        self._resolve()
        self._verify()

    # --- steps ----------------------------------------------------------------------------------

    def _nodes(self) -> None:
        demo_ring, transcript = self._demo_ring, self._transcript
        nodes = {name: str(at) for name, at in demo_ring.addresses.items()}
        transcript.print(
            f"{NODES} nodes are up on this machine, each with its own process and data directory. "
            "Every key has 3 replicas, and a write succeeds once 2 nodes have it on disk."
        )
        transcript.print_continuation(demo_ring.ring.url)
        self.results["nodes"] = nodes

    def _load(self) -> None:
        demo_ring, transcript = self._demo_ring, self._transcript
        cities, source = demo_ring.records.cities, demo_ring.records.source
        transcript.print(f"Loading {len(cities):,} cities, largest first ({source}).")
        began = reported = time.monotonic()

        def report_progress(done: int) -> None:
            nonlocal reported
            if time.monotonic() - reported > LOAD_LINE_EVERY_S and done < len(cities):
                reported = time.monotonic()
                transcript.print(f"{done:,} of {len(cities):,} loaded.")

        demo_ring.load(report_progress)
        took = time.monotonic() - began
        transcript.print(f"Loaded in {took:.1f} s ({len(cities) / took:,.0f} records/s).")
        self.results["records"] = {
            "source": source,
            "count": len(cities),
            "load_seconds": round(took, 3),
        }

    def _kill(self) -> None:
        demo_ring, transcript = self._demo_ring, self._transcript
        time.sleep(0.5)  # let the load start before the kill
        before = self._mark()
        node = demo_ring.kill()
        transcript.print(f"kill -9 {node}, with requests in flight.")
        hints = self._await_hints(node)
        counts = demo_ring.traffic.counts().since(before)
        self._check_load(f"With {node} down,", counts)
        transcript.check(
            hints > 0,
            f"Other nodes are holding {hints:,} writes for {node} as hints, "
            "and will deliver them when it returns (hinted handoff).",
        )
        self.results["kill"] = {"node": node, "hints": hints, **_counts_json(counts)}

    def _await_hints(self, node: str) -> int:
        time.sleep(FAULT_S)
        return wait_until(lambda: self._demo_ring.hints_for(node), HINTS_WITHIN_S - FAULT_S, 0.1)

    def _restart(self) -> None:
        demo_ring, transcript = self._demo_ring, self._transcript
        began = time.monotonic()
        with self._defer_signals():
            nodes = demo_ring.restart()
        transcript.print(f"{names_text(nodes)} restarted from its data directory.")
        demo_ring.wait_converged(self._timeout)
        took = time.monotonic() - began
        left = sum(demo_ring.hints_for(node) for node in nodes)
        transcript.print(
            f"It caught up in {took:.1f} s: no hints are pending, and all replicas match."
        )
        self.results["kill"] |= {"caught_up_seconds": round(took, 3), "hints_left": left}

    def _split(self) -> None:
        demo_ring, transcript = self._demo_ring, self._transcript
        before = self._mark()
        began = time.monotonic()
        demo_ring.partition()
        shown = "   |   ".join(" ".join(names) for names in SIDES)
        transcript.print(f"Network partition:   {shown}   Neither side can reach the other.")
        default = demo_ring.try_small_side(always_available=False)
        transcript.check(
            default.failed > 0,
            f"A client that reaches only {names_text(SIDES[0])} updates carts: {default.text}, "
            "because a read needs 2 of a key's 3 replicas.",
        )
        available = demo_ring.try_small_side(always_available=True)
        transcript.check(
            not available.failed,
            f"It tries again: {available.text}, which uses the nodes that respond.",
        )
        sides = demo_ring.write_sides()
        for names, side in zip(SIDES, sides, strict=True):
            transcript.print(
                f"{names_text(names)} accept {CART} = {cart_text(side.value)}{_stored_by(side)}"
            )
        time.sleep(max(0.0, FAULT_S - (time.monotonic() - began)))
        counts = demo_ring.traffic.counts().since(before)
        self._check_load("For the background load, which reaches both sides,", counts)
        self.results["partition"] = {
            "sides": [list(names) for names in SIDES],
            "key": CART,
            "written": [side.value for side in sides],
            "small_side": [default._asdict(), available._asdict()],
            **_counts_json(counts),
        }

    def _heal(self) -> None:
        demo_ring, transcript = self._demo_ring, self._transcript
        demo_ring.heal()
        took = demo_ring.wait_converged(self._timeout)
        transcript.print(f"The network has recovered. Replicas converged in {took:.1f} s.")
        results = self.results["partition"]
        values = demo_ring.cart()
        transcript.check(
            values == sorted(results["written"]),
            f"{CART} has {len(values)} values now: {'  and  '.join(map(cart_text, values))}",
        )
        transcript.print_continuation(
            "The writes were concurrent, so neither replaces the other. Such values are "
            "called siblings; a reader receives all of them and merges them."
        )
        results |= {"siblings": values, "healed_seconds": round(took, 3)}

    def _resolve(self) -> None:
        demo_ring, transcript = self._demo_ring, self._transcript
        merged = demo_ring.resolve()
        values = demo_ring.cart(r="all")
        transcript.check(
            values == [merged],
            f"Resolved by writing the merged value: {CART} = "
            f"{'  and  '.join(map(cart_text, values))}",
        )
        self.results["partition"]["resolved"] = values

    # --- reporting on the load ------------------------------------------------------------------

    def _mark(self) -> Counts:
        traffic = self._demo_ring.traffic
        traffic.writes.forget_slowest()
        traffic.reads.forget_slowest()
        return traffic.counts()

    def _check_load(self, when: str, counts: Counts) -> None:
        traffic = self._demo_ring.traffic
        calls = counts.writes + counts.reads
        slowest_ms = max(traffic.writes.slowest_ms, traffic.reads.slowest_ms)
        stale = f" Stale reads: {counts.stale:,}." if counts.stale else ""
        failed = f"{counts.failed:,} failed"
        if counts.failed:
            failed += f" (last error: {traffic.error})"
        enough = counts.writes > 0 and counts.reads > 0
        self._transcript.check(
            enough and counts.failed * 100 <= calls * FAILED_PER_CENT_MAX,
            f"{when} {counts.writes:,} writes and {counts.reads:,} reads succeeded, {failed}; "
            f"the slowest took {slowest_ms:,.0f} ms.{stale}",
        )

    def _verify(self) -> None:
        demo_ring, transcript = self._demo_ring, self._transcript
        counts = demo_ring.traffic.stop()
        demo_ring.wait_converged(self._timeout)
        verdict = demo_ring.traffic.verify(demo_ring.kv)
        transcript.check(
            verdict.kept == verdict.keys and not counts.wrong,
            f"The load has stopped: {counts.writes:,} writes were acknowledged for "
            f"{verdict.keys:,} keys. Read back from all 3 replicas: "
            f"{verdict.kept:,} of {verdict.keys:,} are correct.",
        )
        cities = demo_ring.records.cities
        equal = demo_ring.verify_cities()
        transcript.check(
            equal == len(cities),
            f"Cities read back from all 3 replicas: {equal:,} of {len(cities):,} are correct.",
        )
        self.results["records"]["equal"] = equal
        self.results["load"] = {
            **_counts_json(counts),
            "wrong": counts.wrong,
            "keys": verdict.keys,
            "kept": verdict.kept,
            "lost": list(verdict.lost),
        }


def _counts_json(counts: Counts) -> dict[str, int]:
    return {"writes": counts.writes, "reads": counts.reads, "failed": counts.failed}


def _stored_by(side: SideWrite) -> str:
    """Describe which nodes stored one side's write."""
    keep = [
        f"by {name} for {side.fallbacks[name]}" if name in side.fallbacks else f"by {name}"
        for name in side.acked_by
    ]
    return f"   (stored {names_text(keep)})"
