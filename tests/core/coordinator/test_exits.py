"""Every operation ends through `Replies.succeed` or `Replies.fail`, and responds once (C1)."""

import ast
from pathlib import Path

import pytest

import dynamo.core
from dynamo.core.base import messages as m
from dynamo.core.cluster import ring
from dynamo.core.coordinator.requests import Operation, Rejected
from tests.support.rings.manual.base import ManualRing

COORDINATOR = Path(dynamo.core.__file__).parent / "coordinator"
SUCCESS = m.GetOk(req=7, context=b"", values=[], acked=[])
FAILURE = Rejected(m.TIMED_OUT, "too late").response(7)


def functions_with(is_match):
    """Return the coordinator's functions that have a matching syntax node."""
    return {
        f"{path.stem}.{function.name}"
        for path in COORDINATOR.glob("*.py")
        for function in ast.walk(ast.parse(path.read_text("utf-8")))
        if isinstance(function, ast.FunctionDef) and any(map(is_match, ast.walk(function)))
    }


def sets_done(node):
    is_done = isinstance(node, ast.Attribute) and node.attr == "done"
    return is_done and isinstance(node.ctx, ast.Store)


def responds_to_an_operation(node):
    if not (isinstance(node, ast.Call) and getattr(node.func, "attr", "") in ("reply", "reject")):
        return False
    return any(getattr(argument, "attr", "") == "client" for argument in node.args)


def test_only_the_two_exits_set_done():
    created = {"requests.__init__", "batches.separate"}  # its batch may have responded already
    assert functions_with(sets_done) == created | {"replies.succeed", "replies.fail"}


def test_only_the_two_exits_respond_to_the_client_of_an_operation():
    # A draining node closes a put and leaves its rejection to `Shutdown`.
    expected = {"replies.succeed", "replies.fail", "coordinator_choice.hands_over"}
    interim = {"replies.ask_to_wait"}  # it can send only IN_PROGRESS
    batched = {"batches._respond"}  # such a put has no operation of its own
    assert functions_with(responds_to_an_operation) == expected | interim | batched


@pytest.mark.invariant("C1")
@pytest.mark.parametrize("first", [SUCCESS, FAILURE])
@pytest.mark.parametrize("second", [SUCCESS, FAILURE])
def test_only_the_first_outcome_is_sent_and_a_failure_closes_the_operation(first, second):
    manual_ring = ManualRing(3)
    node = manual_ring.nodes[manual_ring.owners()[0]]
    storage_key = ring.storage_key(manual_ring.full(), node.table.partitions)
    op = Operation(b"client", 7, manual_ring.full(), storage_key, node.table.ownerships[0], 1 << 60)
    node.operations.add(op, op.deadline_ms)
    for response in (first, second):
        end = node.replies.succeed if response is SUCCESS else node.replies.fail
        end(op, response)
    assert [message for to, message in node.replies.outbox if to == b"client"] == [first]
    assert op.open == (first is second is SUCCESS)
    node.replies.ask_to_wait(op, 100)
    assert not [to for to, _ in node.replies.ahead if to == b"client"]
