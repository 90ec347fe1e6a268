"""A cluster state without a node around it."""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence

from dynamo.core.base.config import Config
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.store import Store
from dynamo.core.base.trust import NEED_NOT_ASK
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.items import AccessKeyRecord
from dynamo.core.cluster.ring import Member
from dynamo.storage import MemoryStore


def cluster_state(
    config: Config,
    me: Member,
    founders: Sequence[Member],
    store: Store | None = None,
    keys: Mapping[str, AccessKeyRecord] | None = None,
) -> ClusterState:
    context = NodeContext(config, me.name, store or MemoryStore(), random.Random(1))
    context.trust.report(NEED_NOT_ASK)
    return ClusterState(context, me, founders, keys)
