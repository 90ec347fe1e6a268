"""The buttons and explanations of `dynamo demo --web`. `live` performs the actions."""

from __future__ import annotations

import threading
import time
from typing import NamedTuple

from dynamo.demo.live import DemoController
from dynamo.demo.ring import CART, NODES, NODES_UP_MIN, SIDES, names_text
from dynamo.demo.scene import Scene
from dynamo.frontends.asgi.responses import HttpError
from dynamo.frontends.console.timeline import Event

# Action -> the button's label, and the director's command.
ACTIONS = {
    "kill": ("Kill a node", "k"),
    "restart": ("Restart it", "r"),
    "partition": ("Partition the network", "partition"),
    "write": ("Write on both sides", "write"),
    "heal": ("Heal the network", "h"),
    "resolve": ("Resolve the conflict", "resolve"),
}


class Step(NamedTuple):
    """An explanation of the current state, and the suggested action ("" to wait)."""

    action: str
    title: str
    text: str


def blocker(scene: Scene, action: str) -> str:
    """Return the reason why an action is not possible now, or "" if it is."""
    down = len(scene.down)
    rules = (
        (ACTIONS, not scene.load_on, "The data is still loading."),
        (ACTIONS, scene.busy, "Another action is in progress."),
        (["kill"], NODES - down <= NODES_UP_MIN, "Writes need the last two nodes."),
        (["restart"], not down, "All nodes are up."),
        (["partition"], scene.split, "The network is already partitioned."),
        (["write", "heal"], not scene.split, "The network is not partitioned."),
        (["write"], scene.has_siblings, "Both sides have already written."),
        (["partition"], scene.has_siblings, "Resolve the conflict first."),
        (["resolve"], not scene.has_siblings, "There is no conflict."),
        (["resolve"], scene.split, "Heal the network first."),
        (["partition", "write"], down > 1, "Restart the nodes first."),
        (["resolve"], not scene.settled, "The replicas have not converged yet."),
    )
    return next((why for actions, applies, why in rules if applies and action in actions), "")


def step(scene: Scene) -> Step:
    """Return the current step of the tour."""
    if not scene.load_on:
        return Step("", "Loading data", f"Stored {scene.loaded:,} of {scene.records:,} cities.")
    return _during_fault(scene) or _between_faults(scene)


def _during_fault(scene: Scene) -> Step | None:
    if len(scene.down) > 1:
        return Step(
            "restart",
            f"{names_text(scene.down)} are down",
            "By default, a write needs any two connected nodes. A read needs two of the key's "
            "three replicas, so some reads now fail.",
        )
    if scene.split and scene.has_siblings:
        return Step(
            "heal",
            "Both sides accepted a write",
            "With always_available=True, the small side uses the nodes that respond, even without "
            "a quorum. The price is that reads may be stale: the sides now disagree about cart:7.",
        )
    if scene.split:
        return Step(
            "write",
            "The network is partitioned",
            "A read needs two of a key's three replicas, so many cart updates fail for a client "
            "that reaches only n1 and n2. Next, retry them with always_available=True, and change "
            "cart:7 on both sides.",
        )
    if scene.down:
        return Step(
            "restart",
            f"{scene.down[0]} is down, and writes continue",
            "Other nodes accept the writes that it misses and store them as hints. Watch the hints "
            "accumulate, then restart the node to see them delivered.",
        )
    return None


def _between_faults(scene: Scene) -> Step:
    if not scene.settled:
        return Step(
            "",
            "The replicas are converging",
            "Hinted handoff delivers the missed writes, and anti-entropy repairs any that remain. "
            "The demo then reads back every key that it has written.",
        )
    if scene.has_siblings:
        return Step(
            "resolve",
            "Both writes were kept, as siblings",
            "Vector clocks show that the writes were concurrent, so every replica keeps both. This "
            "is the cost of availability: the application has to merge them.",
        )
    if "kill" not in scene.done:
        return Step(
            "kill",
            "Five nodes are serving reads and writes",
            "Each node is a process on this machine, and each key has three replicas. There is no "
            "leader. Kill a node with SIGKILL, and watch the failed requests counter.",
        )
    if "split" not in scene.done:
        return Step(
            "partition",
            "All hints were delivered",
            "The replicas are identical again. Next, try a harder failure: all nodes keep running, "
            "but the network splits in two.",
        )
    return Step(
        "",
        "The cart has the items from both sides",
        "The merged value replaced both siblings. That is eventual consistency: replicas may "
        "disagree during a failure, and converge after it. Repeat the steps in any order.",
    )


class Tour:
    """Connects the console to a `DemoController`."""

    def __init__(self, controller: DemoController) -> None:
        self._controller = controller
        self._started_s = time.time() - controller.scene().elapsed_s
        self._lock = threading.Lock()

    def state(self) -> dict[str, object]:
        scene = self._controller.scene()
        return {
            "step": step(scene)._asdict(),
            "actions": [
                {"name": name, "label": label, "blocker": blocker(scene, name)}
                for name, (label, _) in ACTIONS.items()
            ],
            "busy": scene.busy,
            "last": scene.events[-1]._asdict(),
            "nodes": [node._asdict() for node in scene.nodes],
            "sides": SIDES,
            "split": scene.split,
            "trials": [{"text": trial.text, "failed": trial.failed} for trial in scene.trials],
            "counts": scene.counts._asdict(),
            "key": CART,
        }

    def events(self) -> list[Event]:
        events = self._controller.scene().events
        return [Event(self._started_s + x.at_s, x.tone or "info", x.text) for x in events]

    def start(self, action: str) -> None:
        """Start an action without waiting for it."""
        if action not in ACTIONS:
            raise HttpError(404, f"unknown action; available: {', '.join(ACTIONS)}")
        with self._lock:
            if why := blocker(self._controller.scene(), action):
                raise HttpError(409, why)
            self._controller.press(ACTIONS[action][1])
