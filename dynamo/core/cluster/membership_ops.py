"""Membership operations and their validation.

    join N [weight]          make N a member, or cancel its leave
    leave N                  a running member hands off its partitions and leaves permanently
    remove N [force,discard] remove an unreachable node permanently
    replace N by M [weight]  M takes over exactly the partitions of N, which leaves or is removed
    reweight N weight        change a member's share of the ring

`leave` and `remove` are separate because a running node can hand off its data, while the replicas
of an unreachable one must be rebuilt from other nodes. Each is rejected where the other applies.

A departed name can be given to a node with an empty disk once it owns nothing (see `reuse_name`).

An operation is stored in `Staged.args`, and after its commit in `Task.entries`, as four strings:
by, weight, flags, dead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from difflib import get_close_matches
from typing import Any, NamedTuple

from dynamo.core.base import reports
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.failure_detector import UP
from dynamo.core.cluster.items import (
    DISCARD,
    FORCED,
    IN,
    LEAVING,
    LEFT,
    NODES_MAX,
    OUT,
    REMOVED,
    DesiredStatus,
)
from dynamo.core.cluster.releases import GROUPS, SINCE, Releases

NAME_REUSE = 2  # the feature level that it needs
OP_KINDS = ("join", "leave", "remove", "replace", "reweight")
WEIGHT_MAX = 1 << 20
NAMES_SHOWN = 6

PeerState = Callable[[str], str]


class Refusal(Exception):
    """A rejected operation, with the reason and a suggested command (or "")."""

    def __init__(self, error: str, advice: str = "") -> None:
        super().__init__(error)
        self.error = error
        self.advice = advice


class MembershipOp(NamedTuple):
    """One membership operation on one node."""

    kind: str
    node: str
    by: str = ""  # replace: the new node
    weight: int = 0  # join, replace, reweight
    flags: int = 0  # remove, replace: FORCED, DISCARD
    unreachable: bool = False  # replace: `node` is unreachable, so it is removed

    @property
    def parts(self) -> tuple[str, ...]:
        """Return the arguments in their staged form."""
        return self.by, str(self.weight), str(self.flags), "dead" if self.unreachable else ""

    @property
    def entry(self) -> tuple[str, ...]:
        """Return the operation as a task entry."""
        return self.kind, self.node, *self.parts

    def report(self) -> reports.StagedChange:
        """Return plain values for display, omitting fields that do not apply."""
        report: reports.StagedChange = {"verb": self.kind, "node": self.node}
        if self.by:
            report["by"] = self.by
        if self.weight:
            report["weight"] = self.weight
        if self.kind in ("remove", "replace"):
            report["force"] = bool(self.flags & FORCED)
            report["discard"] = bool(self.flags & DISCARD)
        return report

    def effects(self) -> dict[str, str]:
        """Map each affected node to "join", "leave", "remove" or "reweight"."""
        if self.kind == "replace":
            return {self.by: "join", self.node: "remove" if self.unreachable else "leave"}
        return {self.node: self.kind}

    def describe(self) -> str:
        """Describe the operation. Released CLIs parse the words "joins", "takes" and "leaves"."""
        if self.kind == "join":
            return f"{self.node} joins with weight {self.weight}"
        if self.kind == "leave":
            return f"{self.node} leaves"
        if self.kind == "remove":
            return f"{self.node} is removed{_describe_flags(self.flags)}"
        if self.kind == "replace":
            goes = f"is removed{_describe_flags(self.flags)}" if self.unreachable else "leaves"
            return f"{self.by} takes over from {self.node}, which {goes}"
        return f"{self.node} gets weight {self.weight}"


def _describe_flags(flags: int) -> str:
    words = ["its replicas abandoned"] * bool(flags & FORCED)
    words += ["its data discarded if it returns"] * bool(flags & DISCARD)
    return f" ({', '.join(words)})" if words else ""


def parse_op(kind: str, node: str, args: Iterable[str]) -> MembershipOp | None:
    """Parse a staged or committed operation. Return None if it is invalid."""
    try:
        by, weight, flags, unreachable = args
        if kind not in OP_KINDS or not weight.isdecimal() or not flags.isdecimal():
            return None
        op = MembershipOp(
            kind, node, by, int(weight), int(flags) & (FORCED | DISCARD), bool(unreachable)
        )
    except ValueError:
        return None
    weighs = kind in ("join", "replace", "reweight")
    if weighs and not 1 <= op.weight <= WEIGHT_MAX:
        return None
    return op


def op_of(entry: tuple[str, ...]) -> MembershipOp | None:
    """Return the operation in a task entry, or None for other entries."""
    return parse_op(entry[0], entry[1], entry[2:]) if len(entry) > 2 else None


def requested_op(body: dict[str, Any], cluster: ClusterState, state: PeerState) -> MembershipOp:
    """Parse the operation in a staging request. Raises `Refusal`."""
    kind, node, by = (body.get(field) or "" for field in ("verb", "node", "by"))
    weight = body.get("weight")
    if kind not in OP_KINDS:
        raise Refusal(f"unknown membership operation {kind!r}: choose from {', '.join(OP_KINDS)}")
    if type(node) is not str or type(by) is not str:
        raise Refusal("a node name must be a string")
    flags = FORCED * bool(body.get("force")) | DISCARD * bool(body.get("discard"))
    if kind not in ("remove", "replace"):
        flags = 0
    held = cluster.desired_statuses.get(node)
    if kind in ("leave", "remove"):
        weight = 0
    elif weight is None or weight == 0:
        if kind == "reweight":
            raise Refusal(f"specify a weight for {node}: a whole number of at least 1")
        weight = held.weight if held else 1
    if type(weight) is not int or not (0 <= weight <= WEIGHT_MAX):
        raise Refusal(f"a weight must be a whole number from 1 to {WEIGHT_MAX:,}, not {weight!r}")
    unreachable = kind == "replace" and state(node) != UP
    return MembershipOp(
        kind=kind,
        node=node,
        by=by if kind == "replace" else "",
        weight=weight,
        flags=flags if kind == "remove" or unreachable else 0,
        unreachable=unreachable,
    )


# --- validation ---------------------------------------------------------------------------------


def _known(cluster: ClusterState) -> dict[str, None]:
    return dict.fromkeys(sorted((*cluster.records, *cluster.desired_statuses)))


def check_op(op: MembershipOp, cluster: ClusterState, state: PeerState | None = None) -> None:
    """Raise `Refusal` if the operation is invalid now. With `state`, also check liveness."""
    _check_known(op.node, cluster)
    _CHECKS[op.kind](op, cluster)
    if state is not None:
        _check_state(op, state)


def _check_known(name: str, cluster: ClusterState) -> None:
    known = _known(cluster)
    if name in known:
        return
    close = get_close_matches(name, list(known), 1)
    if close:
        raise Refusal(f"unknown node {name!r}; did you mean {close[0]}?")
    shown = ", ".join(list(known)[:NAMES_SHOWN]) + ("..." if len(known) > NAMES_SHOWN else "")
    raise Refusal(
        f"unknown node {name!r}; the known nodes are {shown}. If it is running, check its log and "
        "theirs to see why it cannot connect",
        "dynamo config init --join FILE",
    )


def _check_newcomer(name: str, cluster: ClusterState) -> None:
    _check_known(name, cluster)
    status = cluster.status(name)
    if status in (LEFT, REMOVED):
        how = "left the ring" if status == LEFT else "was removed from the ring"
        raise Refusal(
            f"{name} {how}, and its data directory cannot rejoin: to reuse the name, first start "
            f"{name} with an empty data directory",
            f"dynamo cluster join {name}",
        )
    if name not in cluster.records:
        raise Refusal(f"the address of {name} is unknown: it has never contacted the ring")
    if cluster.turn.grouped and Releases(cluster).level(name) < GROUPS:
        raise Refusal(f"this ring has key groups, so {name} needs {SINCE[GROUPS]} or later to join")


def reuse_name(name: str, cluster: ClusterState) -> None:
    """Give a departed member's name to the empty node that is running under it, if there is one.

    The new node must not inherit ownership, because it has none of the data. Raises `Refusal`.
    """
    if not cluster.is_applicant(name):
        return
    if why := Releases(cluster).why_unsupported(NAME_REUSE, "reusing a node name"):
        raise Refusal(why)
    if cluster.table.partitions_of(name) or any(name in goal.owners for goal in cluster.goals):
        raise Refusal(
            f"the partitions of the previous {name} are still moving to other nodes",
            "dynamo tasks --wait",
        )
    cluster.change(f"w/{name}", cluster.desired_statuses[name].reused())
    del cluster.applicants[name]


def _check_join(op: MembershipOp, cluster: ClusterState) -> None:
    _check_newcomer(op.node, cluster)
    if cluster.status(op.node) == IN:
        raise Refusal(f"{op.node} is already a member", f"dynamo cluster reweight {op.node}")


def _check_leave(op: MembershipOp, cluster: ClusterState) -> None:
    node, status = op.node, cluster.status(op.node)
    if status == OUT:
        raise Refusal(f"{node} is not a member, so it does not need to leave: just stop it")
    if status == LEAVING:
        raise Refusal(f"{node} is already leaving", "dynamo tasks")
    if status in (LEFT, REMOVED):
        raise Refusal(f"{node} is no longer in the ring")


def _check_remove(op: MembershipOp, cluster: ClusterState) -> None:
    node, status = op.node, cluster.status(op.node)
    if status == LEFT:
        raise Refusal(f"{node} has already left the ring")
    # An operator may need to abandon a node's replicas after it was removed.
    late = bool(op.flags & FORCED) and not cluster.is_force_removed(node)
    if status == REMOVED and not late:
        raise Refusal(f"{node} was already removed", f"dynamo cluster remove {node} --force")


def _check_replace(op: MembershipOp, cluster: ClusterState) -> None:
    node, by = op.node, op.by
    if not by:
        raise Refusal(f"specify a replacement for {node}: a node that was started with --join")
    if by == node:
        raise Refusal(f"{node} cannot replace itself: start the new machine under a new name")
    _check_newcomer(by, cluster)
    if cluster.status(by) != OUT:
        raise Refusal(f"{by} is already a member: the replacement for {node} must be a new node")
    if cluster.status(node) == OUT:
        raise Refusal(
            f"{node} is not a member, so it cannot be replaced", f"dynamo cluster join {by}"
        )
    if cluster.status(node) in (LEFT, REMOVED):
        raise Refusal(f"{node} is no longer in the ring", f"dynamo cluster join {by}")


def _check_reweight(op: MembershipOp, cluster: ClusterState) -> None:
    if cluster.status(op.node) != IN:
        raise Refusal(f"cannot change the weight of {op.node}: it is not a member, or is leaving")


_CHECKS = {
    "join": _check_join,
    "leave": _check_leave,
    "remove": _check_remove,
    "replace": _check_replace,
    "reweight": _check_reweight,
}


def _check_state(op: MembershipOp, state: PeerState) -> None:
    node = op.node
    up = state(node) == UP
    if op.kind == "leave" and not up:
        raise Refusal(
            f"{node} is unreachable, so it cannot hand off its partitions: if it will not come "
            "back, remove it",
            f"dynamo cluster remove {node}",
        )
    if op.kind == "remove" and up:
        raise Refusal(
            f"{node} is still running: let it leave so that it hands off its data, or stop it "
            "first",
            f"dynamo cluster leave {node}",
        )
    if op.kind == "replace" and op.unreachable == up:
        now = "is now reachable" if up else "is now unreachable"
        raise Refusal(
            f"the state of {node} has changed since this was staged (it {now}): stage the change "
            "again",
            f"dynamo cluster replace {node} {op.by}",
        )


# --- staged operations and their effects --------------------------------------------------------


def staged_ops(cluster: ClusterState) -> tuple[list[MembershipOp], list[str]]:
    """Return the staged operations by node, and notes on those that have become invalid.

    For example, a change may be staged on both sides of a network partition and committed on one.
    """
    good: list[MembershipOp] = []
    stale: list[str] = []
    taken: dict[str, str] = {}  # new node -> the node that it replaces
    for node, item in sorted(cluster.staged.items()):
        if not item.kind:
            continue
        op = parse_op(item.kind, node, item.args)
        try:
            if op is None:
                raise Refusal(f"this version does not support the operation {item.kind!r}")
            check_op(op, cluster)
            if op.by in taken:
                raise Refusal(f"{op.by} is staged to replace {taken[op.by]}")
        except Refusal as refusal:
            stale.append(f"{item.kind} {node} is skipped: {refusal.error}")
            continue
        if op.by:
            taken[op.by] = node
        good.append(op)
    rest = [op for op in good if op.node not in taken]
    stale += [
        f"{op.kind} {op.node} is skipped: the node is staged to replace {taken[op.node]}"
        for op in good
        if op.node in taken
    ]
    return rest, stale


def check_conflicts(op: MembershipOp, cluster: ClusterState) -> None:
    """Raise `Refusal` if an operation conflicts with those already staged."""
    if len(cluster.staged) >= NODES_MAX:
        raise Refusal(
            f"{NODES_MAX:,} changes are staged: commit or clear them", "dynamo cluster plan"
        )
    others = [other for other in staged_ops(cluster)[0] if other.node != op.node]
    for other in others:
        if other.by and other.by in (op.node, op.by):
            raise Refusal(
                f"{other.by} is already staged to replace {other.node}",
                f"dynamo cluster clear {other.node}",
            )
        if op.by and other.node == op.by:
            raise Refusal(
                f"{op.by} already has a staged change ({other.kind})",
                f"dynamo cluster clear {op.by}",
            )
    stay = {**cluster.desired_statuses, **statuses_after([*others, op], cluster)}
    if not any(desired.status == IN for desired in stay.values()):
        raise Refusal(
            f"{op.node} is the last member and cannot leave or be removed: to shut down the "
            "ring, stop the node",
            "dynamo node stop",
        )


def statuses_after(ops: Iterable[MembershipOp], cluster: ClusterState) -> dict[str, DesiredStatus]:
    """The desired statuses that these operations write."""
    statuses: dict[str, DesiredStatus] = {}
    for op in ops:
        for name, status, weight, flags in _effects(op):
            held = (
                statuses.get(name)
                or cluster.desired_statuses.get(name)
                or DesiredStatus(0, OUT, 1, 0)
            )
            statuses[name] = held.changed(
                held.status if status is None else status, weight or held.weight, flags
            )
    return statuses


def _effects(op: MembershipOp) -> list[tuple[str, int | None, int, int]]:
    """Return (name, status, weight, flags) for each node. None and 0 mean unchanged."""
    if op.kind == "join":
        return [(op.node, IN, op.weight, 0)]
    if op.kind == "leave":
        return [(op.node, LEAVING, 0, 0)]
    if op.kind == "remove":
        return [(op.node, REMOVED, 0, op.flags)]
    if op.kind == "replace":
        status = REMOVED if op.unreachable else LEAVING
        return [(op.node, status, 0, op.flags), (op.by, IN, op.weight, 0)]
    return [(op.node, None, op.weight, 0)]
