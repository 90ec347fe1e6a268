"""The status of a ring, as the admin API and the --json output present it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from dynamo.admin.health.findings import CheckInput
from dynamo.admin.health.node_checks import site_availability
from dynamo.admin.health.verdict import Verdict
from dynamo.admin.membership import NOT_JOINED, Membership
from dynamo.admin.membership import as_json as membership_json
from dynamo.admin.site_lag import SiteLag
from dynamo.admin.survey import Survey
from dynamo.client.formatting import plural
from dynamo.core.base.messages import SERVING


@dataclass(frozen=True)
class NodeStatus:
    """One member of the ring, with its `name`, `zone`, `site` and client `address` (host:port).

    `state` is "up", "suspect" or "down", according to most nodes of its site. `transition` is
    "joining", "leaving", "left" or "removed" while a change is moving the node's partitions, and
    otherwise "". `responding` says whether it responded to this client. If not, these are None:
    `version`, `engine`, `uptime` in seconds, the number of `keys` including tombstones, the number
    of pending `hints`, and `drained`. `slow` says why clients avoid it, and is "" if they do not.
    """

    name: str
    address: str  # host:port
    zone: str  # "" if it has none
    state: str
    transition: str
    responding: bool
    version: str | None = None
    uptime: float | None = None  # in seconds
    keys: int | None = None
    hints: int | None = None  # held for other nodes
    drained: bool | None = None
    # "" if the ring has reported no sites yet.
    site: str = field(default="", compare=False)
    # The storage engine: "rocksdb", "sqlite" or "memory". None if the node did not respond.
    engine: str | None = field(default=None, compare=False)
    slow: str = field(default="", compare=False)


@dataclass(frozen=True)
class SiteStatus:
    """A site's `name`, replication factor `n`, default levels `r` and `w`, and member `nodes`.

    `state` is "serving", "filling", "retiring" or "empty". `available` says whether it is serving
    and can read and write all keys, and is None if none of its nodes responded to this client. If
    it has a `scatter_width`, `peers` is the most peers that share data with one of its nodes.
    """

    name: str
    state: str
    n: int
    r: int
    w: int
    nodes: tuple[str, ...]
    available: bool | None
    scatter_width: int | None = None
    peers: int | None = None


@dataclass(frozen=True)
class RingStatus:
    """The ring named `cluster`, with its number of `partitions` and its `nodes` in order of name.

    `sites` are oldest first, and `n`, `r` and `w` are those of the oldest. `lag` is empty unless
    there are several.
    """

    cluster: str
    n: int
    r: int
    w: int
    partitions: int
    nodes: tuple[NodeStatus, ...]
    sites: tuple[SiteStatus, ...] = ()
    lag: tuple[SiteLag, ...] = ()


def ring_status(survey: Survey, membership: Membership, lag: Sequence[SiteLag] = ()) -> RingStatus:
    ring = survey.ring
    nodes = tuple(_node_status(survey, membership, name) for name in ring.nodes)
    settings = ring.cluster, ring.n, survey.r, survey.w, ring.partitions
    return RingStatus(*settings, nodes, tuple(site_statuses(survey, membership)), tuple(lag))


def site_statuses(survey: Survey, membership: Membership) -> list[SiteStatus]:
    """Return each site's status, oldest first."""
    statuses = []
    for site, part in zip(survey.ring.sites, survey.by_site().values(), strict=False):
        is_available = site.state == SERVING and not any(
            site_availability(CheckInput(part, membership))
        )
        r, w = (part.r, part.w) if part.ring.n else (0, 0)
        available = is_available if part.replies and not survey.refusal else None
        status = SiteStatus(site.name, site.state, site.n, r, w, tuple(part.ring.nodes), available)
        if scatter := membership.scatter.get(site.name):
            status = replace(status, scatter_width=scatter["width"], peers=scatter["peers"])
        statuses.append(status)
    return statuses


def _node_status(survey: Survey, membership: Membership, name: str) -> NodeStatus:
    transition, reply = membership.transition(name), survey.replies.get(name)
    node = NodeStatus(
        name=name,
        address=str(survey.ring.nodes[name]),
        zone=membership.zone(name),
        state=survey.state(name),
        # One node can list a new member before another has learned of the commit.
        transition="joining" if transition == NOT_JOINED else transition,
        responding=reply is not None,
        site=survey.ring.site_of(name),
    )
    if reply is None:
        return node
    return replace(
        node,
        version=survey.version(name),
        uptime=reply["up_ms"] / 1000,
        keys=reply["keys"],
        hints=sum(reply["hints"].values()),
        drained=reply["draining"],
        engine=survey.engine(name),
        slow=_why_slow(survey, name),
    )


def _why_slow(survey: Survey, name: str) -> str:
    outlier = survey.outliers().get(name)
    return outlier["why"] if outlier else ""


def status_json(
    survey: Survey, membership: Membership, health: Verdict, lag: Sequence[SiteLag] = ()
) -> dict[str, Any]:
    """Return the --json output of `status` and `health`."""
    ring, shares = survey.ring, survey.shares()
    deleted, since_ms, kept_by = survey.tombstones()
    nodes = []
    for name, address in ring.nodes.items():
        reply: Mapping[str, object] = survey.replies.get(name, {})
        node: dict[str, Any] = {
            "name": name,
            "address": str(address),
            "state": survey.state(name),
            "site": ring.site_of(name),
            "zone": membership.zone(name),
            "wish": membership.transition(name),
            "answers": name in survey.replies,
            "silent_s": survey.silent_s(name),
        }
        kept = ["ready", "up_ms", "durability", "keys", "pending", "hints", "hint_bytes"]
        kept += ["corrupt", "gaps", "door", "counting", "behind", "disk", "conflicts"]
        node |= {key: reply.get(key) for key in kept}
        node |= {"version": survey.version(name), "build": reply.get("build")}
        node["engine"] = survey.engine(name)
        node["slow"] = _why_slow(survey, name)
        node["began_empty"] = bool(reply.get("began_empty"))
        nodes.append(node | dict(zip(("primary", "replica"), shares[name], strict=True)))
    return {
        "cluster": ring.cluster,
        "nodes": nodes,
        "hints": sum(survey.hints_for().values()),
        "set_aside": {name: keys for name, (keys, _) in survey.set_aside.items()},
        "returned": survey.returned,
        "deleted": {"keys": deleted, "since_ms": since_ms or None, "kept_by": kept_by},
        "ring": {
            "version": ring.version,
            "partitions": ring.partitions,
            "n": ring.n,
            "r": survey.r,
            "w": survey.w,
        },
        "sites": [asdict(site) for site in site_statuses(survey, membership)],
        "lag": [asdict(pair) for pair in lag],
        "duplicates": [
            {
                "name": x.name,
                "member": x.member,
                "address": x.address,
                "taken_alone": x.unreplicated_keys,
            }
            for x in survey.duplicates()
        ],
        "changes": membership_json(membership),
        "verdict": health.level,
        "message": health.sentence,
        "problems": health.problems,
        "findings": [finding.as_json() for finding in health.findings],
        "warnings": [finding.as_json() for finding in health.warnings],
    }


def describe_conflicts(survey: Survey) -> str:
    """Say how many keys have unresolved siblings, as in "at least 3 keys", or return ""."""
    replies = survey.replies.values()
    if not (most := max((reply["conflicts"] for reply in replies), default=0)):
        return ""
    is_counting = any(reply["conflicts_uncounted"] for reply in replies)
    is_exact = survey.ring.n == len(survey.ring.nodes) and not is_counting
    return f"{'' if is_exact else 'at least '}{plural(most, 'key')}"
