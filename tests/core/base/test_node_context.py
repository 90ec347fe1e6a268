"""The node context, through which components find their dependencies."""

from __future__ import annotations

import random

import pytest

from dynamo.core.base.config import Config
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.read_ahead import ReadAhead
from dynamo.core.base.throttle import RepairThrottle
from dynamo.core.coordinator.requests import Operations
from dynamo.core.rows.replica import Replica
from dynamo.core.rows.tree_rebuild import TreeRebuilder
from dynamo.storage import MemoryStore

pytestmark = pytest.mark.thorough


@pytest.fixture
def context() -> NodeContext:
    return NodeContext(Config(partitions=8), "n1", MemoryStore(), random.Random(1))


def test_a_component_cannot_be_built_before_its_dependencies(context: NodeContext) -> None:
    context.add(RepairThrottle(1_000, 0))
    context.add(ReadAhead(context))
    with pytest.raises(LookupError, match="Replica"):
        TreeRebuilder(context)
    replica = context.add(Replica(context))
    TreeRebuilder(context)
    assert context.component(Replica) is replica


def test_request_ids_cannot_be_used_before_their_base_is_drawn(context: NodeContext) -> None:
    with pytest.raises(AttributeError, match="request_id_base"):
        Operations(context)


def test_a_second_component_of_one_class_is_rejected(context: NodeContext) -> None:
    context.add(RepairThrottle(1_000, 0))
    with pytest.raises(AssertionError, match="RepairThrottle"):
        context.add(RepairThrottle(1_000, 0))
