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

from dynamo.demo.stage import CART, NODES, SIDES, Side, Stage, listed, words
from dynamo.demo.traffic import Counts

WIDTH_MAX = 100
INDENT = 9
# Minimum duration of a fault, so that the background load is exposed to it.
TROUBLE_S = 4.0
HINTS_WITHIN_S = 15.0
LOAD_LINE_EVERY_S = 2.0
# A few calls may time out on a busy machine without failing the demo.
FAILED_PER_CENT_MAX = 1


class Teller:
    """Prints lines with the elapsed time, and records failed checks in `broken`."""

    def __init__(self, write: Callable[[str], None]) -> None:
        self.broken: list[str] = []
        self._write = write
        self._began = time.monotonic()
        self._width = min(WIDTH_MAX, shutil.get_terminal_size((WIDTH_MAX, 24)).columns)

    @property
    def seconds(self) -> float:
        return time.monotonic() - self._began

    def say(self, text: str, mark: str = " ") -> None:
        """Print a line with a timestamp."""
        self._wrapped(f"{self.seconds:5.1f} s {mark}", text)

    def more(self, text: str) -> None:
        """Print a continuation line."""
        self._wrapped(" " * INDENT, text)

    def claim(self, holds: bool, text: str) -> bool:
        """Print the result of a check, and record it if it failed."""
        if not holds:
            self.broken.append(text)
        self.say(text, " " if holds else "!")
        return holds

    def _wrapped(self, head: str, text: str) -> None:
        lines = textwrap.wrap(text, max(20, self._width - INDENT), break_on_hyphens=False)
        self._write(head + lines[0])
        for line in lines[1:]:
            self._write(" " * INDENT + line)


class Story:
    """The scripted scenario. `facts` collects the results for --json."""

    def __init__(
        self,
        stage: Stage,
        teller: Teller,
        timeout: float,
        defer_signals: Callable[[], AbstractContextManager[None]] = nullcontext,
    ) -> None:
        """`defer_signals` defers signals while a node is starting."""
        self._held = defer_signals
        self._stage = stage
        self._teller = teller
        self._timeout = timeout
        self.facts: dict[str, Any] = {}

    def play(self) -> None:
        """Load, kill, restart, partition, heal, resolve and verify."""
        self._nodes()
        self._load()
        self._stage.traffic.switch(True)
        self._teller.say(
            "Reads and writes are now running in the background. Acknowledged writes are "
            "recorded and will be verified at the end."
        )
        self._kill()
        self._revive()
        self._split()
        self._heal()
        self._resolve()
        self._reckon()

    # --- the acts -------------------------------------------------------------------------------

    def _nodes(self) -> None:
        stage, teller = self._stage, self._teller
        nodes = {name: str(at) for name, at in stage.addresses.items()}
        teller.say(
            f"{NODES} nodes are up on this machine, each with its own process and data directory. "
            "Every key has 3 replicas, and a write succeeds once 2 nodes have it on disk."
        )
        teller.more(stage.ring.url)
        self.facts["nodes"] = nodes

    def _load(self) -> None:
        stage, teller = self._stage, self._teller
        cities, source = stage.records.cities, stage.records.source
        teller.say(f"Loading {len(cities):,} cities, largest first ({source}).")
        began = reported = time.monotonic()

        def report_progress(done: int) -> None:
            nonlocal reported
            if time.monotonic() - reported > LOAD_LINE_EVERY_S and done < len(cities):
                reported = time.monotonic()
                teller.say(f"{done:,} of {len(cities):,} loaded.")

        stage.load(report_progress)
        took = time.monotonic() - began
        teller.say(f"Loaded in {took:.1f} s ({len(cities) / took:,.0f} records/s).")
        self.facts["records"] = {
            "source": source,
            "count": len(cities),
            "load_seconds": round(took, 3),
        }

    def _kill(self) -> None:
        stage, teller = self._stage, self._teller
        time.sleep(0.5)  # let the load start before the kill
        before = self._mark()
        node = stage.kill()
        teller.say(f"kill -9 {node}, with requests in flight.")
        hints = self._await_hints(node)
        counts = stage.traffic.counts().since(before)
        self._went_on(f"With {node} down,", counts)
        teller.claim(
            hints > 0,
            f"Other nodes are holding {hints:,} writes for {node} as hints, "
            "and will deliver them when it returns (hinted handoff).",
        )
        self.facts["kill"] = {"node": node, "hints": hints, **_told(counts)}

    def _await_hints(self, node: str) -> int:
        began = time.monotonic()
        hints = 0
        while (spent := time.monotonic() - began) < HINTS_WITHIN_S:
            hints = self._stage.hints_for(node)
            if hints and spent >= TROUBLE_S:
                break
            time.sleep(0.1)
        return hints

    def _revive(self) -> None:
        stage, teller = self._stage, self._teller
        began = time.monotonic()
        with self._held():
            nodes = stage.revive()
        teller.say(f"{listed(nodes)} restarted from its data directory.")
        stage.wait_equal(self._timeout)
        took = time.monotonic() - began
        left = sum(stage.hints_for(node) for node in nodes)
        teller.say(f"It caught up in {took:.1f} s: no hints are pending, and all replicas match.")
        self.facts["kill"] |= {"caught_up_seconds": round(took, 3), "hints_left": left}

    def _split(self) -> None:
        stage, teller = self._stage, self._teller
        before = self._mark()
        began = time.monotonic()
        sides = stage.split()
        shown = "   |   ".join(" ".join(names) for names in SIDES)
        teller.say(f"Network partition:   {shown}   Neither side can reach the other.")
        for names, side in zip(SIDES, sides, strict=True):
            teller.say(f"{listed(names)} accept {CART} = {words(side.value)}{_kept(side)}")
        time.sleep(max(0.0, TROUBLE_S - (time.monotonic() - began)))
        counts = stage.traffic.counts().since(before)
        self._went_on("During the network partition,", counts)
        self.facts["partition"] = {
            "sides": [list(names) for names in SIDES],
            "key": CART,
            "written": [side.value for side in sides],
            **_told(counts),
        }

    def _heal(self) -> None:
        stage, teller = self._stage, self._teller
        stage.heal()
        took = stage.wait_equal(self._timeout)
        teller.say(f"The network has recovered. Replicas converged in {took:.1f} s.")
        results = self.facts["partition"]
        values = stage.cart()
        teller.claim(
            values == sorted(results["written"]),
            f"{CART} has {len(values)} values now: {'  and  '.join(map(words, values))}",
        )
        teller.more(
            "The writes were concurrent, so neither replaces the other. Such values are "
            "called siblings; a reader receives all of them and merges them."
        )
        results |= {"siblings": values, "healed_seconds": round(took, 3)}

    def _resolve(self) -> None:
        stage, teller = self._stage, self._teller
        merged = stage.resolve()
        values = stage.cart(r="all")
        teller.claim(
            values == [merged],
            f"Resolved by writing the merged value: {CART} = {'  and  '.join(map(words, values))}",
        )
        self.facts["partition"]["resolved"] = values

    # --- reporting on the load ------------------------------------------------------------------

    def _mark(self) -> Counts:
        traffic = self._stage.traffic
        traffic.writes.forget_slowest()
        traffic.reads.forget_slowest()
        return traffic.counts()

    def _went_on(self, when: str, counts: Counts) -> None:
        traffic = self._stage.traffic
        calls = counts.writes + counts.reads
        slowest_ms = max(traffic.writes.slowest_ms, traffic.reads.slowest_ms)
        older = f" Stale reads: {counts.older:,}." if counts.older else ""
        failed = f"{counts.failed:,} failed"
        if counts.failed:
            failed += f" (last error: {traffic.error})"
        enough = counts.writes > 0 and counts.reads > 0
        self._teller.claim(
            enough and counts.failed * 100 <= calls * FAILED_PER_CENT_MAX,
            f"{when} {counts.writes:,} writes and {counts.reads:,} reads succeeded, {failed}; "
            f"the slowest took {slowest_ms:,.0f} ms.{older}",
        )

    def _reckon(self) -> None:
        stage, teller = self._stage, self._teller
        counts = stage.traffic.stop()
        stage.wait_equal(self._timeout)
        verdict = stage.traffic.verify(stage.kv)
        teller.claim(
            verdict.kept == verdict.keys and not counts.wrong,
            f"The load has stopped: {counts.writes:,} writes were acknowledged for "
            f"{verdict.keys:,} keys. Read back from all 3 replicas: "
            f"{verdict.kept:,} of {verdict.keys:,} are correct.",
        )
        cities = stage.records.cities
        equal = stage.verify_cities()
        teller.claim(
            equal == len(cities),
            f"Cities read back from all 3 replicas: {equal:,} of {len(cities):,} are correct.",
        )
        self.facts["records"]["equal"] = equal
        self.facts["load"] = {
            **_told(counts),
            "wrong": counts.wrong,
            "keys": verdict.keys,
            "kept": verdict.kept,
            "lost": list(verdict.lost),
        }


def _told(counts: Counts) -> dict[str, int]:
    return {"writes": counts.writes, "reads": counts.reads, "failed": counts.failed}


def _kept(side: Side) -> str:
    """Describe which nodes stored one side's write."""
    keep = [
        f"by {name} for {side.fallbacks[name]}" if name in side.fallbacks else f"by {name}"
        for name in side.acked_by
    ]
    return f"   (stored {listed(keep)})"
