"""Import paths of earlier releases, mapped to the current modules.

`dynamo/__init__.py` consults this module only after a normal import has failed. A module that moved
into one of its parent's `PACKAGES` under the same name needs no entry.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import CodeType, ModuleType
from typing import Any

# The current location of each module, relative to its original package.
RENAMED = {
    "dynamo": {
        "localcopy": "embedded.copies", "locallife": "embedded.life",
        "localpipe": "embedded.pipes", "localring": "embedded.ring",
        "localshape": "embedded.shape", "localshare": "embedded.sharing",
        "pidfile": "embedded.pidfile", "processes": "embedded.processes",
        "ringchange": "embedded.ringchange",
    },
    "dynamo.cli": {
        "data": "values.reading", "simone": "simulator.sim_seed", "transfer": "bulk.commands",
    },
    "dynamo.client": {
        "leader": "drivers.thread_driver", "scans": "api.scan_iterators",
        "session": "protocol.engine", "surface": "calls.operations",
        "turns": "drivers.asyncio_driver",
    },
    "dynamo.core": {
        "accounts": "coordinator.explanations", "ballots": "safety.paxos",
        "barriers": "tombstones.marks", "buried": "rows.retired_actors",
        "collecting": "tombstones.collection", "comparing": "antientropy.exchange_replies",
        "evidence": "safety.sync_status", "fading": "rows.expiry_index",
        "fence": "coordinator.epoch_check", "handoff": "hints.hint_delivery",
        "lives": "safety.rollback", "liveness": "cluster.failure_detector",
        "orphans": "rebalancing.row_handover", "planning": "cluster.goals",
        "roster": "cluster.cluster_state",
        "sharing": "antientropy.peer_progress", "superseded": "rows.put_ids",
        "walks": "antientropy.merkle_diff",
    },
    "dynamo.server": {
        "doors": "connection_limit", "intake": "admission", "outlets": "send_queues",
        "tidings": "log_events",
    },
    "dynamo.sim": {
        "campaign": "runs.simulation", "habits": "clients.client_profiles",
        "judges": "promises.disk_judges", "people": "admin.operator_checks",
    },
    "dynamo.testing": {"tale": "failure_report"},
}  # fmt: skip


# Renamed or moved contents of those modules. An undotted target is in the same module.
CONTENTS = {
    "dynamo.cli.checks": {"SKEW_S": "dynamo.cli.watch.nodechecks.SKEW_S"},
    "dynamo.cli.survey": {
        "STYLES": "dynamo.cli.watch.verdict.STYLES",
        "Verdict": "dynamo.legacy.Verdict",
        "verdict": "dynamo.legacy.verdict",
    },
    "dynamo.client.codec": {
        "DEPTH_MAX": "dynamo.client.encoding.values.DEPTH_MAX",
        "joined": "dynamo.client.calls.answers.joined",
    },
    "dynamo.client.session": {"Session": "Engine"},
    "dynamo.client.surface": {"Surface": "Operations"},
    "dynamo.core.accounts": {"Account": "Explanation"},
    "dynamo.core.ballots": {
        "fence": "move_quorum",
        "lesson": "dynamo.legacy.lesson",
        "levels": "dynamo.core.quorum.levels.of_ring",
    },
    "dynamo.core.barriers": {"Barriers": "Marks"},
    "dynamo.core.buried": {"Buried": "RetiredActors"},
    "dynamo.core.collecting": {"Collecting": "TombstoneGC"},
    "dynamo.core.comparing": {"Comparing": "ExchangeReplies"},
    "dynamo.core.config": {"quorum": "dynamo.core.quorum.levels.quorum"},
    "dynamo.core.evidence": {"Evidence": "SyncStatus"},
    "dynamo.core.fading": {"Fading": "ExpiryIndex"},
    "dynamo.core.fence": {"Fence": "EpochCheck"},
    "dynamo.core.handoff": {"Handoff": "HintDelivery"},
    "dynamo.core.liveness": {"Liveness": "FailureDetector"},
    "dynamo.core.lives": {"Lives": "Rollback"},
    "dynamo.core.messages": {
        name: f"dynamo.core.base.frames.{name}"
        for name in (
            "IDENT",
            "LIFE_BITS",
            "MAGIC",
            "VERSION",
            "Ages",
            "Frame",
            "_encode",
            "decode_frame",
            "encode_frame",
            "frame_tag",
            "only_claims",
        )
    }
    | {"NAMES": "dynamo.legacy.NAMES", "check": "dynamo.legacy.check"},
    "dynamo.core.orphans": {"Orphans": "RowHandover"},
    "dynamo.core.requests": {
        "Forward": "dynamo.core.coordinator.forwarding.Forward",
        "as_fields": "dynamo.legacy.as_fields",
        "share": "dynamo.core.quorum.levels.level",
    },
    "dynamo.core.roster": {"Roster": "ClusterState"},
    "dynamo.core.sharing": {"Sharing": "PeerProgress"},
    "dynamo.core.superseded": {"Superseded": "PutIds"},
    "dynamo.core.walks": {"Walks": "MerkleDiff"},
    "dynamo.localring": {"HOST": "dynamo.embedded.shape.HOST"},
    "dynamo.processes": {"reap_at_exit": "dynamo.legacy.reap_at_exit"},
    "dynamo.server.doors": {"Doors": "ConnectionLimit"},
    "dynamo.server.intake": {"Intake": "Admission"},
    "dynamo.server.outlets": {"ClientOutlets": "ClientQueues", "PeerOutlet": "PeerQueue"},
    "dynamo.server.tidings": {"Tidings": "LogEvents"},
}


class _Loader:
    """Returns the current module instead of creating a new one."""

    def __init__(self, home: str) -> None:
        self._home = home

    def create_module(self, spec: ModuleSpec) -> None:
        """Use the default module, which `exec_module` replaces."""

    def exec_module(self, module: ModuleType) -> None:
        found = sys.modules[module.__name__] = import_module(self._home)
        for name, now in CONTENTS.get(module.__name__, {}).items():
            home, _, thing = now.rpartition(".")
            if name not in vars(found):  # never shadow a current name
                setattr(found, name, getattr(import_module(home) if home else found, thing))

    def get_code(self, name: str) -> CodeType | None:
        """Return the module's code, so that `python -m` accepts the old path."""
        spec = find_spec(self._home)
        loader: Any = spec and spec.loader
        code: CodeType | None = loader.get_code(self._home)
        return code


def spec_of(name: str) -> ModuleSpec | None:
    """Return the import spec for an old module path, or None if the path is unknown."""
    parent, _, module = name.rpartition(".")
    if now := RENAMED.get(parent, {}).get(module):
        homes = [f"{parent}.{now}"]
    else:
        packages = getattr(sys.modules.get(parent), "PACKAGES", ())
        homes = [f"{parent}.{package}.{module}" for package in packages if module not in packages]
    for home in homes:
        if found := find_spec(home):
            loader: Any = _Loader(home)
            return ModuleSpec(name, loader, origin=found.origin)
    return None
