"""The web demo's advice, for every order in which its buttons can be pressed."""

from itertools import product

from dynamo.demo.scene import KILLED, UP, NodeDisplay, Scene
from dynamo.demo.tour import ACTIONS, blocker, step


def test_the_suggested_action_is_always_possible():
    for down, split, undecided, done in product(range(4), (False, True), (False, True), range(3)):
        nodes = [NodeDisplay(f"n{i}", KILLED if i < down else UP, side=split - 1) for i in range(5)]
        scene = Scene(
            nodes=tuple(nodes),
            load_on=True,
            has_siblings=undecided,
            settled=not (down or split),
            done=frozenset(["kill", "split"][:done]),
        )
        action = step(scene).action
        assert (not action) == (done == 2 and not (down or split or undecided))
        assert not blocker(scene, action)
        assert bool(blocker(scene, "kill")) == (down == 3)


def test_no_action_starts_while_loading_or_busy():
    for scene in (Scene(), Scene(load_on=True, busy="Restarting nodes")):
        assert all(blocker(scene, action) for action in ACTIONS)
