"""Membership operations (verbs) and their validation.

    join N [weight]          make N a member, or cancel its leave
    leave N                  a running member hands off its partitions and leaves permanently
    remove N [force,discard] remove an unreachable node permanently
    replace N by M [weight]  M takes over exactly the partitions of N, which leaves or is removed
    reweight N weight        change a member's share of the ring

`leave` and `remove` are separate because a running node can hand off its data, while the replicas
of an unreachable one must be rebuilt from other nodes. Each is rejected where the other applies.

A departed name can be given to a node with an empty disk once it owns nothing (see `reuse_name`).

A verb is stored in `Staged.args`, and after its commit in `Task.verbs`, as four strings: by,
weight, flags, dead.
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
VERBS = ("join", "leave", "remove", "replace", "reweight")
WEIGHT_MAX = 1 << 20
NAMES_SHOWN = 6

State = Callable[[str], str]


class Refusal(Exception):
    """A rejected operation, with the reason and a suggested command (or "")."""

    def __init__(self, error: str, advice: str = "") -> None:
        super().__init__(error)
        self.error = error
        self.advice = advice


class Verb(NamedTuple):
    """One membership operation on one node."""

    verb: str
    node: str
    by: str = ""  # replace: the new node
    weight: int = 0  # join, replace, reweight
    flags: int = 0  # remove, replace: FORCED, DISCARD
    dead: bool = False  # replace: `node` is unreachable, so it is removed

    @property
    def parts(self) -> tuple[str, ...]:
        """Return the arguments in their staged form."""
        return self.by, str(self.weight), str(self.flags), "dead" if self.dead else ""

    @property
    def entry(self) -> tuple[str, ...]:
        """Return the operation as a task entry."""
        return self.verb, self.node, *self.parts

    def shown(self) -> reports.StagedChange:
        """Return plain values for display, omitting fields that do not apply."""
        said: reports.StagedChange = {"verb": self.verb, "node": self.node}
        if self.by:
            said["by"] = self.by
        if self.weight:
            said["weight"] = self.weight
        if self.verb in ("remove", "replace"):
            said["force"] = bool(self.flags & FORCED)
            said["discard"] = bool(self.flags & DISCARD)
        return said

    def sentence(self) -> str:
        """Describe the operation. Released CLIs parse the words "joins", "takes" and "leaves"."""
        if self.verb == "join":
            return f"{self.node} joins with weight {self.weight}"
        if self.verb == "leave":
            return f"{self.node} leaves"
        if self.verb == "remove":
            return f"{self.node} is removed{_given_up(self.flags)}"
        if self.verb == "replace":
            goes = f"is removed{_given_up(self.flags)}" if self.dead else "leaves"
            return f"{self.by} takes over from {self.node}, which {goes}"
        return f"{self.node} gets weight {self.weight}"


def _given_up(flags: int) -> str:
    words = ["its replicas abandoned"] * bool(flags & FORCED)
    words += ["its data discarded if it returns"] * bool(flags & DISCARD)
    return f" ({', '.join(words)})" if words else ""


def read(verb: str, node: str, args: Iterable[str]) -> Verb | None:
    """Parse a staged or committed operation. Return None if it is invalid."""
    try:
        by, weight, flags, dead = args
        if verb not in VERBS or not weight.isdecimal() or not flags.isdecimal():
            return None
        found = Verb(verb, node, by, int(weight), int(flags) & (FORCED | DISCARD), bool(dead))
    except ValueError:
        return None
    weighs = verb in ("join", "replace", "reweight")
    if weighs and not 1 <= found.weight <= WEIGHT_MAX:
        return None
    return found


def verb_of(entry: tuple[str, ...]) -> Verb | None:
    """Return the operation in a task entry, or None for other entries."""
    return read(entry[0], entry[1], entry[2:]) if len(entry) > 2 else None


def asked(body: dict[str, Any], cluster: ClusterState, state: State) -> Verb:
    """Parse the operation in a staging request. Raises `Refusal`."""
    verb, node, by = (body.get(field) or "" for field in ("verb", "node", "by"))
    weight = body.get("weight")
    if verb not in VERBS:
        raise Refusal(f"unknown membership operation {verb!r}: choose from {', '.join(VERBS)}")
    if type(node) is not str or type(by) is not str:
        raise Refusal("a node name must be a string")
    flags = FORCED * bool(body.get("force")) | DISCARD * bool(body.get("discard"))
    if verb not in ("remove", "replace"):
        flags = 0
    held = cluster.desired_statuses.get(node)
    if verb in ("leave", "remove"):
        weight = 0
    elif weight is None or weight == 0:
        if verb == "reweight":
            raise Refusal(f"specify a weight for {node}: a whole number of at least 1")
        weight = held.weight if held else 1
    if type(weight) is not int or not (0 <= weight <= WEIGHT_MAX):
        raise Refusal(f"a weight must be a whole number from 1 to {WEIGHT_MAX:,}, not {weight!r}")
    dead = verb == "replace" and state(node) != UP
    return Verb(
        verb=verb,
        node=node,
        by=by if verb == "replace" else "",
        weight=weight,
        flags=flags if verb == "remove" or dead else 0,
        dead=dead,
    )


# --- validation ---------------------------------------------------------------------------------


def _known(cluster: ClusterState) -> dict[str, None]:
    return dict.fromkeys(sorted((*cluster.records, *cluster.desired_statuses)))


def check(verb: Verb, cluster: ClusterState, state: State | None = None) -> None:
    """Raise `Refusal` if the operation is invalid now. With `state`, also check liveness."""
    _check_known(verb.node, cluster)
    _CHECKS[verb.verb](verb, cluster)
    if state is not None:
        _check_state(verb, state)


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
    if why := Releases(cluster).lack(NAME_REUSE, "reusing a node name"):
        raise Refusal(why)
    if cluster.table.partitions_of(name) or any(name in goal.owners for goal in cluster.goals):
        raise Refusal(
            f"the partitions of the previous {name} are still moving to other nodes",
            "dynamo tasks --wait",
        )
    cluster.change(f"w/{name}", cluster.desired_statuses[name].reused())
    del cluster.applicants[name]


def _check_join(verb: Verb, cluster: ClusterState) -> None:
    _check_newcomer(verb.node, cluster)
    if cluster.status(verb.node) == IN:
        raise Refusal(f"{verb.node} is already a member", f"dynamo cluster reweight {verb.node}")


def _check_leave(verb: Verb, cluster: ClusterState) -> None:
    node, status = verb.node, cluster.status(verb.node)
    if status == OUT:
        raise Refusal(f"{node} is not a member, so it does not need to leave: just stop it")
    if status == LEAVING:
        raise Refusal(f"{node} is already leaving", "dynamo tasks")
    if status in (LEFT, REMOVED):
        raise Refusal(f"{node} is no longer in the ring")


def _check_remove(verb: Verb, cluster: ClusterState) -> None:
    node, status = verb.node, cluster.status(verb.node)
    if status == LEFT:
        raise Refusal(f"{node} has already left the ring")
    # An operator may need to abandon a node's replicas after it was removed.
    late = bool(verb.flags & FORCED) and not cluster.forced(node)
    if status == REMOVED and not late:
        raise Refusal(f"{node} was already removed", f"dynamo cluster remove {node} --force")


def _check_replace(verb: Verb, cluster: ClusterState) -> None:
    node, by = verb.node, verb.by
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


def _check_reweight(verb: Verb, cluster: ClusterState) -> None:
    if cluster.status(verb.node) != IN:
        raise Refusal(f"cannot change the weight of {verb.node}: it is not a member, or is leaving")


_CHECKS = {
    "join": _check_join,
    "leave": _check_leave,
    "remove": _check_remove,
    "replace": _check_replace,
    "reweight": _check_reweight,
}


def _check_state(verb: Verb, state: State) -> None:
    node = verb.node
    up = state(node) == UP
    if verb.verb == "leave" and not up:
        raise Refusal(
            f"{node} is unreachable, so it cannot hand off its partitions: if it will not come "
            "back, remove it",
            f"dynamo cluster remove {node}",
        )
    if verb.verb == "remove" and up:
        raise Refusal(
            f"{node} is still running: let it leave so that it hands off its data, or stop it "
            "first",
            f"dynamo cluster leave {node}",
        )
    if verb.verb == "replace" and verb.dead == up:
        now = "is now reachable" if up else "is now unreachable"
        raise Refusal(
            f"the state of {node} has changed since this was staged (it {now}): stage the change "
            "again",
            f"dynamo cluster replace {node} {verb.by}",
        )


# --- staged operations and their effects --------------------------------------------------------


def staged(cluster: ClusterState) -> tuple[list[Verb], list[str]]:
    """Return the staged operations by node, and notes on those that have become invalid.

    For example, a change may be staged on both sides of a network partition and committed on one.
    """
    good: list[Verb] = []
    stale: list[str] = []
    taken: dict[str, str] = {}  # new node -> the node that it replaces
    for node, item in sorted(cluster.staged.items()):
        if not item.verb:
            continue
        verb = read(item.verb, node, item.args)
        try:
            if verb is None:
                raise Refusal(f"this version does not support the operation {item.verb!r}")
            check(verb, cluster)
            if verb.by in taken:
                raise Refusal(f"{verb.by} is staged to replace {taken[verb.by]}")
        except Refusal as refusal:
            stale.append(f"{item.verb} {node} is skipped: {refusal.error}")
            continue
        if verb.by:
            taken[verb.by] = node
        good.append(verb)
    rest = [verb for verb in good if verb.node not in taken]
    stale += [
        f"{verb.verb} {verb.node} is skipped: the node is staged to replace {taken[verb.node]}"
        for verb in good
        if verb.node in taken
    ]
    return rest, stale


def check_beside(verb: Verb, cluster: ClusterState) -> None:
    """Raise `Refusal` if an operation conflicts with those already staged."""
    if len(cluster.staged) >= NODES_MAX:
        raise Refusal(
            f"{NODES_MAX:,} changes are staged: commit or clear them", "dynamo cluster plan"
        )
    others = [other for other in staged(cluster)[0] if other.node != verb.node]
    for other in others:
        if other.by and other.by in (verb.node, verb.by):
            raise Refusal(
                f"{other.by} is already staged to replace {other.node}",
                f"dynamo cluster clear {other.node}",
            )
        if verb.by and other.node == verb.by:
            raise Refusal(
                f"{verb.by} already has a staged change ({other.verb})",
                f"dynamo cluster clear {verb.by}",
            )
    stay = {**cluster.desired_statuses, **statuses_after([*others, verb], cluster)}
    if not any(desired.status == IN for desired in stay.values()):
        raise Refusal(
            f"{verb.node} is the last member and cannot leave or be removed: to shut down the "
            "ring, stop the node",
            "dynamo node stop",
        )


def statuses_after(verbs: Iterable[Verb], cluster: ClusterState) -> dict[str, DesiredStatus]:
    """The desired statuses that these operations write."""
    found: dict[str, DesiredStatus] = {}
    for verb in verbs:
        for name, status, weight, flags in _effects(verb):
            held = (
                found.get(name) or cluster.desired_statuses.get(name) or DesiredStatus(0, OUT, 1, 0)
            )
            found[name] = held.changed(
                held.status if status is None else status, weight or held.weight, flags
            )
    return found


def _effects(verb: Verb) -> list[tuple[str, int | None, int, int]]:
    """Return (name, status, weight, flags) for each node. None and 0 mean unchanged."""
    if verb.verb == "join":
        return [(verb.node, IN, verb.weight, 0)]
    if verb.verb == "leave":
        return [(verb.node, LEAVING, 0, 0)]
    if verb.verb == "remove":
        return [(verb.node, REMOVED, 0, verb.flags)]
    if verb.verb == "replace":
        status = REMOVED if verb.dead else LEAVING
        return [(verb.node, status, 0, verb.flags), (verb.by, IN, verb.weight, 0)]
    return [(verb.node, None, verb.weight, 0)]
