"""The node's protocol logic, free of I/O.

The core uses no clock, socket, thread, global random state, `hash()` or set order. Time and
randomness are arguments, so the simulator can replay any history from a seed (N2).
`tests/test_tidy.py` enforces this, and that each package imports only from those below it:

    node          the step, which uses `components`, `inbox` and `background`
    admin         status queries and cluster changes
    rebalancing   moving partitions between nodes
    antientropy   syncing replicas with Merkle trees, and scrubbing
    tombstones    garbage collection of deleted and expired rows
    recovery      old, cloned and removed disks, and their quarantine
    coordinator   client requests
    paxos         the votes on a change of ownership
    hints         hinted handoff
    rows          the local replica
    cluster       membership, ownership and failure detection
    values        vector clocks, contexts and CRDTs
    quorum        quorum sizes
    base          settings, messages, the storage interface and the node context

A component is an object that exists once per node. Its constructor takes the `NodeContext`, and
starts by listing the shared state and the other components that it uses.

To `mint` is to assign a write its dot.

Suggested reading order: `dvv`, `replica`, `writes`, `fanout`, `reads`, `hints`, `hint_delivery`,
`exchange`, `schedule`, `merkle_diff`, `node`. See `dynamo/docs/internals` for the architecture and
the numbered invariants.
"""

from __future__ import annotations

# Layers from top to bottom. Each may import from those after it.
PACKAGES = (
    "admin",
    "rebalancing",
    "antientropy",
    "tombstones",
    "recovery",
    "coordinator",
    "paxos",
    "hints",
    "rows",
    "cluster",
    "values",
    "quorum",
    "base",
)
