"""The interactive demo: turns key presses into faults, and ring state into scenes.

The main thread draws and reads keys, and never waits for the ring. Four background threads load the
records, run the requested actions in order, poll node status, and verify acknowledged writes once
the replicas converge. An error in any of them is shown as an event on the screen.
"""

from __future__ import annotations

import queue
import threading
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from types import TracebackType
from typing import Self

from dynamo.client.errors import DynamoError, NotConverged
from dynamo.core.base.storage_keys import partition_of_storage_key
from dynamo.core.cluster.ring import full_key, storage_key
from dynamo.demo import scene as sc
from dynamo.demo.records import LICENCE
from dynamo.demo.ring import (
    CART,
    SIDES,
    ActionUnavailable,
    DemoRing,
    StatusReply,
    Trial,
    cart_text,
    names_text,
)
from dynamo.demo.scene import Event, NodeDisplay, Scene
from dynamo.embedded.layout import LOCAL

EVENTS_MAX = 200
WAITING_MAX = 3  # queued actions
WATCH_EVERY_S = 0.5
CONVERGENCE_POLL_S = 2.0
DRAWN_S = 0.03
SIDE_NAMES = ("A", "B")
QUIT = "q"


class DemoController:
    """Handles key presses and produces scenes. A context manager that owns its threads."""

    def __init__(self, demo_ring: DemoRing, program: str) -> None:
        self.over = threading.Event()
        self._demo_ring = demo_ring
        self._program = program
        self._began = time.monotonic()
        self._actions: dict[str, tuple[str, Callable[[], None]]] = {
            "k": ("Killing a node", self._kill),
            "r": ("Restarting nodes", self._restart),
            "p": ("Partitioning the network and writing on both sides", self._split),
            "h": ("Healing the network", self._heal),
            "w": ("Toggling the load", self._switch),
            "s": ("Reading cart:7", self._siblings),
            # Buttons of the web page that have no key in the terminal.
            "partition": ("Partitioning the network", self._partition),
            "write": ("Writing on both sides", self._write_sides),
            "resolve": ("Merging the siblings", self._resolve),
        }
        self._pending: queue.Queue[str] = queue.Queue(WAITING_MAX)
        self._events: deque[Event] = deque(maxlen=EVENTS_MAX)
        self._states: dict[str, StatusReply] = {}
        self._starting: tuple[str, ...] = ()
        self._busy = ""
        self._died_at: dict[str, float] = {}
        self._diverged = threading.Event()
        self._faults = 0  # faults injected; a new fault invalidates a convergence check
        self._lock = threading.Lock()
        self._fault_ended_at = 0.0
        self._has_siblings = self._shown = False
        self._cart: tuple[str, ...] = ()
        self._cart_note = ""
        self._trials: tuple[Trial, ...] = ()
        self._checked, self._lost = "", 0
        self._done: frozenset[str] = frozenset()
        self._threads = [
            threading.Thread(target=self._guarded, args=(body,), daemon=True)
            for body in (self._load, self._work, self._watch, self._await_convergence)
        ]

    def __enter__(self) -> Self:
        self._add_event("5 nodes are up, each with its own process and data directory.")
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.over.set()
        self._diverged.set()
        # Wait for the current action, so that a node it starts is not left running.
        for thread in self._threads:
            thread.join()

    # --- for the main thread --------------------------------------------------------------------

    def press(self, key: str) -> None:
        """Queue the action for a key press, without blocking."""
        if key == QUIT:
            self.over.set()
        elif key in self._actions:
            try:
                self._pending.put_nowait(key)
                self._busy = self._busy or self._actions[key][0]  # immediate feedback
            except queue.Full:
                self._add_event("Key press ignored: earlier actions are still running.")

    def scene(self) -> Scene:
        """Return a snapshot of the current state."""
        demo_ring, traffic = self._demo_ring, self._demo_ring.traffic
        return Scene(
            elapsed_s=time.monotonic() - self._began,
            nodes=tuple(self._node(name) for name in demo_ring.addresses),
            owners=tuple(demo_ring.owners),
            cart_partition=_partition_of(CART),
            loaded=demo_ring.loaded,
            records=len(demo_ring.records.cities),
            load_on=traffic.on,
            writes=traffic.writes.rate(),
            reads=traffic.reads.rate(),
            counts=traffic.counts(),
            checked=self._checked,
            cart=self._cart,
            cart_note=self._cart_note,
            trials=self._trials,
            has_siblings=self._has_siblings,
            shown=self._shown,
            settled=not self._diverged.is_set(),
            busy=self._busy,
            done=self._done,
            events=tuple(self._events),
            url=demo_ring.url,
            key_file=demo_ring.key_file,
            program=self._program,
        )

    def summary(self, path: Path | None) -> tuple[bool, str]:
        """Return whether all checks passed, and the summary to print on exit."""
        counts = self._demo_ring.traffic.counts()
        passed = not counts.wrong and not self._lost
        text = f"{counts.writes:,} writes were acknowledged; " + (
            "the checks found none lost." if passed else "SOME WERE LOST."
        )
        if path is None:
            return passed, f"{text} The nodes were stopped and their data deleted."
        return passed, f"{text} To reopen this ring, run: {self._program} demo --path {path}"

    def _node(self, name: str) -> NodeDisplay:
        states = self._states
        hints_pending = sum(state["hints"].get(name, 0) for state in states.values())
        side = next((n for n, names in enumerate(self._demo_ring.sides) if name in names), -1)
        if name in self._starting:
            return NodeDisplay(name, sc.STARTING, hints_pending=hints_pending, side=side)
        if name in self._demo_ring.down:
            dead_s = time.monotonic() - self._died_at.get(name, time.monotonic())
            return NodeDisplay(name, sc.KILLED, dead_s, hints_pending=hints_pending)
        mine = states.get(name)
        if mine is None:
            return NodeDisplay(name, sc.SILENT, hints_pending=hints_pending, side=side)
        behind = side < 0 and (hints_pending > 0 or not mine["ready"]) and self._diverged.is_set()
        state = sc.BEHIND if behind else sc.UP
        return NodeDisplay(name, state, None, mine["keys"], hints_pending, mine["hints"], side)

    def _add_event(self, text: str, tone: str = sc.PLAIN) -> None:
        self._events.append(Event(time.monotonic() - self._began, text, tone))

    # --- the threads ----------------------------------------------------------------------------

    def _guarded(self, body: Callable[[], bool]) -> None:
        """Call `body` until it returns False, and report its errors as events."""
        while not self.over.is_set():
            try:
                if not body():
                    return
            except Exception as error:
                if self.over.is_set():
                    return
                self._add_event(
                    _first_line(error), sc.PLAIN if isinstance(error, ActionUnavailable) else sc.BAD
                )
                self.over.wait(0.2)

    def _load(self) -> bool:
        demo_ring = self._demo_ring
        began = time.monotonic()
        demo_ring.load(self._check_over)
        took = time.monotonic() - began
        self._add_event(f"{demo_ring.loaded:,} cities loaded in {took:.1f} s ({LICENCE}).", sc.GOOD)
        self._show_cart()
        demo_ring.traffic.switch(True)
        self._add_event("Reads and writes are now running in the background.")
        return False

    def _check_over(self, loaded: int) -> None:
        if self.over.is_set():
            raise ActionUnavailable("loading was cancelled")

    def _work(self) -> bool:
        try:
            key = self._pending.get(timeout=0.1)
        except queue.Empty:
            return True
        self._busy, act = self._actions[key]
        # Let the screen update first: starting a process blocks all threads.
        self.over.wait(DRAWN_S)
        try:
            act()
        finally:
            self._busy = ""
        return True

    def _watch(self) -> bool:
        self._states = self._demo_ring.statuses()
        return not self.over.wait(WATCH_EVERY_S)

    def _await_convergence(self) -> bool:
        """After a fault, wait for convergence and then verify the writes."""
        demo_ring = self._demo_ring
        if not self._diverged.wait(0.2) or self.over.is_set():
            return True
        faults = self._faults
        if demo_ring.down or demo_ring.sides or self._starting:
            self.over.wait(0.1)  # replicas cannot converge until the fault ends
            return True
        try:
            demo_ring.wait_converged(CONVERGENCE_POLL_S)
        except NotConverged:
            return True
        with self._lock:
            if faults != self._faults:
                return True
            self._diverged.clear()
        took = time.monotonic() - self._fault_ended_at
        self._add_event(f"Replicas converged in {took:.1f} s; no hints are pending.", sc.GOOD)
        self._verify(faults)
        return True

    def _record_fault(self) -> None:
        with self._lock:
            self._faults += 1
            self._diverged.set()

    def _verify(self, faults: int) -> None:
        """Read back all writes. If a new fault interrupts this, it is repeated after that fault."""
        try:
            verdict = self._demo_ring.traffic.verify(self._demo_ring.kv)
        except DynamoError:
            if faults == self._faults:
                raise
            return
        if not verdict.keys or faults != self._faults:
            return
        if verdict.lost:
            self._checked, self._lost = "", self._lost + len(verdict.lost)
            self._add_event(
                f"LOST: {len(verdict.lost):,} of {verdict.keys:,} acknowledged writes.", sc.BAD
            )
        else:
            self._checked = f"{verdict.keys:,} keys verified"
            self._add_event(
                f"Verified {verdict.keys:,} keys on 3 replicas: no acknowledged write is lost.",
                sc.GOOD,
            )

    # --- actions, in the worker -----------------------------------------------------------------

    def _kill(self) -> None:
        self._record_fault()
        name = self._demo_ring.kill()
        self._died_at[name] = time.monotonic()
        self._add_event(f"{name} was killed with kill -9. Other nodes store hints for it.", sc.BAD)

    def _restart(self) -> None:
        demo_ring = self._demo_ring
        self._starting = demo_ring.down
        self._fault_ended_at = time.monotonic()
        try:
            names = demo_ring.restart()
        finally:
            self._starting = ()
        self._add_event(f"{names_text(names)} restarted. Hinted handoff is in progress.")
        self._done |= {"kill"}

    def _split(self) -> None:
        self._partition()
        self._write_sides()

    def _partition(self) -> None:
        self._record_fault()
        self._demo_ring.partition()
        self._record_fault()  # the replicas may have been found equal just before the fault began
        shown = "  |  ".join(
            f"{name}: {' '.join(names)}" for name, names in zip(SIDE_NAMES, SIDES, strict=True)
        )
        self._add_event(f"The network is partitioned. {shown}", sc.BAD)
        self._try_small_side(always_available=False)

    def _try_small_side(self, always_available: bool) -> None:
        trial = self._demo_ring.try_small_side(always_available)
        self._trials += (trial,)
        self._add_event(f"Side A updates: {trial.text}.", sc.BAD if trial.failed else sc.GOOD)

    def _write_sides(self) -> None:
        self._try_small_side(always_available=True)
        sides = self._demo_ring.write_sides()
        self._has_siblings, self._shown = True, False
        for name, side in zip(SIDE_NAMES, sides, strict=True):
            kept = names_text(side.acked_by)
            self._add_event(f"Side {name} wrote {CART} = {cart_text(side.value)} to {kept}.")
        self._cart = tuple(cart_text(side.value) for side in sides)
        self._cart_note = "side A  |  side B"  # in the order of the values
        self._done |= {"split"}

    def _heal(self) -> None:
        self._fault_ended_at = time.monotonic()
        self._demo_ring.heal()
        self._trials = ()
        self._add_event("The network has recovered, and the replicas are syncing.")

    def _switch(self) -> None:
        traffic = self._demo_ring.traffic
        traffic.switch(not traffic.on)
        self._add_event(f"Reads and writes {'resumed' if traffic.on else 'paused'}.")

    def _siblings(self) -> None:
        if self._demo_ring.sides:
            raise ActionUnavailable(
                "Each side sees only its own value. Press h to heal the network."
            )
        if self._shown and self._has_siblings:
            self._resolve()
            return
        several = self._show_cart()
        self._has_siblings = self._shown = several
        if several:
            self._add_event(
                f"{CART} has {len(self._cart)} values, because the writes were concurrent."
            )
        else:
            self._add_event(f"{CART} has one value." if self._cart else f"{CART} has no value yet.")

    def _resolve(self) -> None:
        try:
            merged = self._demo_ring.resolve()
        except ActionUnavailable:  # another client has resolved them
            self._has_siblings = self._shown = False
            raise
        self._has_siblings = self._shown = False
        self._show_cart()
        self._add_event(f"Merged the siblings: {cart_text(merged)}.", sc.GOOD)

    def _show_cart(self) -> bool:
        values = self._demo_ring.cart()
        self._cart = tuple(cart_text(value) for value in values)
        several = len(values) > 1
        self._cart_note = "siblings" if several else ""
        return several


def _partition_of(key: str) -> int:
    full = full_key(b"default", key.encode())
    return partition_of_storage_key(storage_key(full, LOCAL["partitions"]))


def _first_line(error: Exception) -> str:
    text = str(error).split("\n")[0] or type(error).__name__
    return text if isinstance(error, DynamoError) else f"{type(error).__name__}: {text}"
