"""Nodes, hosts and placements for the plans of `dynamo hosts`."""

from __future__ import annotations

from dataclasses import replace

from dynamo.operations.hosts.model import (
    DataDirectory,
    HostState,
    NodeFiles,
    NodeState,
    Placement,
    SecretIdentity,
)

PRODUCTION, STAGING = SecretIdentity("prod", b"p"), SecretIdentity("staging", b"s")


def node(name="n1", **changes):
    data = DataDirectory(f"/var/lib/dynamo/{name}")
    return replace(NodeState(name, data, "active", has_config=True, ring=PRODUCTION), **changes)


def host(state=None, **changes):
    state = state or node()
    running = (state.name,) if state.is_running else ()
    return replace(HostState(f"host-{state.name}", (state,), running), **changes)


def placement(state, **changes):
    name, data_dir = state.name, state.data.path
    files = NodeFiles(
        *(f"prod/{name}.toml", name, f"host-{name}", data_dir, b"config"),
        *(f"{name}.key", b"own key", "cluster.secret", b"own secret", PRODUCTION),
    )
    return Placement(replace(files, **changes), host(state))
