"""Sends CHANGE requests to a node, and stages, plans and commits membership changes.

Successive requests use the same node: the first by name that responds, serves requests and reaches
a majority. Changes spread by gossip, so a `plan` sent to another node right after `join` might find
nothing staged. An isolated node is avoided because it considers the others down and might advise
removing them, which is irreversible.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from difflib import get_close_matches
from typing import Any, NamedTuple, cast

from dynamo.admin import suggest
from dynamo.admin.connection import AdminConnection
from dynamo.admin.consequences import Risk, empty_argument
from dynamo.admin.errors import Refused, Unfinished, Unhealthy
from dynamo.admin.progress import ProgressCallback, ProgressReport, ignore_progress, wait_until
from dynamo.admin.transfer_space import add_space, check_space
from dynamo.client.errors import AccessDenied
from dynamo.client.formatting import duration_text, join_words
from dynamo.core.base import reports
from dynamo.core.quorum import levels
from dynamo.net.addresses import Address

# The time limit for planning a change to a large ring.
CHANGE_S = 10.0
# The timeout and polling interval for discovering a newly started node.
DISCOVERY_S, DISCOVERY_POLL_S = 5.0, 0.2
# A node of 0.10.0 reports no sites until it has met every member, which may take this long.
SITE_SUPPORT_S = 2.0
REPLICAS_MAX, SCATTER_WIDTH_MAX = 255, 4_096  # as in `core.cluster.items`, which is slow to import
_RING_CHANGES = (reports.STAGE, reports.CLEAR, reports.COMMIT, reports.DRAIN)


class ContactNode(NamedTuple):
    """The node that receives a change, and its view of the membership."""

    name: str
    address: Address
    view: reports.Members | None = None  # None if the node was chosen by name

    @property
    def members(self) -> dict[str, reports.Member]:
        return {member["node"]: member for member in self.view["members"]} if self.view else {}

    def knows(self, name: str) -> bool:
        """Whether the name is that of a known node, and not only of a departed member."""
        member = self.members.get(name)
        if member is None:
            return False
        return member["can_rejoin"] or member["status"] not in ("left", "removed")

    @property
    def members_up(self) -> int:
        """The number of members that the node considers up, including itself."""
        return sum(
            member["state"] == "up" and member["status"] in ("in", "leaving")
            for member in self.members.values()
        )

    def up_among(self, nodes: Mapping[str, Address]) -> dict[str, Address]:
        """Select the nodes that this one considers up."""
        up = {name for name, member in self.members.items() if member["state"] == "up"}
        return {name: address for name, address in nodes.items() if name in up}

    @property
    def staged(self) -> list[reports.StagedChange]:
        return list(self.view["staged"]) if self.view else []


def serving_nodes(
    nodes: Mapping[str, Address], views: Mapping[str, reports.Members]
) -> list[ContactNode]:
    """Select the nodes whose membership view shows that they serve requests."""
    return [
        ContactNode(name, address, views[name])
        for name, address in nodes.items()
        if name in views and not views[name]["closed"]
    ]


def choose_contact(connection: AdminConnection, avoid: str = "") -> ContactNode:
    """Choose the first serving member that reaches a majority, or else any serving member.

    Tries twice, the second time with a longer timeout and including nodes that are reported down.
    The member `avoid` is considered last.
    """
    nodes, longest = connection.nodes(), connection.query_timeout
    views: dict[str, reports.Members] = {}
    down = connection.reported_down(nodes)
    up = {name: address for name, address in nodes.items() if name not in down}
    for asked, timeout in ((up, connection.first_timeout), (nodes, longest)):
        views = connection.transport.status(asked, reports.MEMBERS, timeout)
        serving = sorted(serving_nodes(nodes, views), key=lambda node: node.name == avoid)
        for contact in serving:
            if contact.members_up >= levels.quorum(len(nodes)):
                return contact
        if serving and asked is nodes:
            return serving[0]
    for view in views.values():
        if view["closed"]:
            raise Refused(view["closed"], code="wrong_state")
    silent = f"{join_words(nodes)} did not respond within {duration_text(longest)}"
    raise Unhealthy(connection.explained(next(iter(nodes), ""), silent))


def await_discovery(
    connection: AdminConnection,
    contact: ContactNode,
    names: Collection[str],
    timeout: float | None = None,
    progress: ProgressCallback = ignore_progress,
) -> ContactNode:
    """Wait until the ring has discovered these nodes, and return an up-to-date contact.

    Scripts often run `join` right after starting a node. The default `timeout` is at most
    DISCOVERY_S. If a node remains unknown, the contact refuses the change.
    """

    def is_discovered() -> bool:
        nonlocal contact
        contact = choose_contact(connection)
        count = sum(map(contact.knows, names))
        progress(ProgressReport("nodes discovered", count, len(names)))
        return count == len(names)

    if not all(map(contact.knows, names)):
        timeout = timeout or min(connection.timeout or DISCOVERY_S, DISCOVERY_S)
        wait_until(is_discovered, timeout, DISCOVERY_POLL_S)
    return contact


def is_key_rejected(name: str, view: reports.Members) -> bool:
    """Whether a node's own view says that the ring rejects its access key."""
    # The text is that of `handshake_monitor`.
    return f"the key of {name}" in view["closed"]


def await_lockouts(connection: AdminConnection, contact: ContactNode) -> ContactNode:
    """Wait until the contact has detected the failure of each member whose key is rejected.

    `status` shows such a member as down before the contact's probes of it have failed. Until then,
    the contact would refuse to remove it, and expect it to hand over its data to a replacement.
    """

    def is_detected() -> bool:
        nonlocal contact
        contact = choose_contact(connection)
        return not contact.up_among(rejected)

    nodes = contact.up_among(connection.nodes())
    views = connection.transport.status(nodes, reports.MEMBERS, connection.first_timeout)
    if rejected := {name: nodes[name] for name in views if is_key_rejected(name, views[name])}:
        wait_until(is_detected, CHANGE_S, DISCOVERY_POLL_S)
    return contact


def send_change[Reply](
    connection: AdminConnection,
    contact: ContactNode,
    verb: reports.Query[Reply],
    body: Mapping[str, Any],
) -> Reply:
    """Request a change and return the reply. Raises Refused with the node's error message.

    A node that is not ready is asked again, for up to DISCOVERY_S.
    """
    if connection.was_url_empty and verb in _RING_CHANGES:
        raise empty_argument("the URL")
    seconds = connection.timeout or CHANGE_S
    response: tuple[bool, dict[str, Any]] | None = None

    def is_final() -> bool:
        nonlocal response
        response = connection.transport.change(contact.address, verb, body, seconds)
        return response is None or response[0] or response[1].get("code") != "not_ready"

    wait_until(is_final, min(seconds, DISCOVERY_S), DISCOVERY_POLL_S)
    if response is None:
        raise Unfinished(
            f"{contact.name} did not respond within {duration_text(seconds)}: the change may have "
            "been applied",
            hint=f"Check with {suggest.command('cluster plan')} or {suggest.command('tasks')}",
            maybe_applied=True,
        )
    accepted, reply = response
    if not accepted:
        raise Refused(
            str(reply.get("error", "refused")),
            then=suggest.from_node(str(reply.get("try", ""))),
            code=reply.get("code", "refused"),
        )
    return cast(Reply, reply)


def check_change(
    connection: AdminConnection, contact: ContactNode, verb: str, body: Mapping[str, Any]
) -> bool:
    """Raise Refused if `send_change` would. Return False if that could not be checked."""
    try:
        send_change(connection, contact, reports.DRY_RUN, {**body, "of": str(verb)})
    except AccessDenied:
        return False
    return True


def check_member(members: Collection[str], name: str) -> None:
    """Raise Refused unless `name` is a member."""
    if name not in members:
        raise Refused(
            f"there is no member {name!r}; members: {join_words(members)}", code="not_found"
        )


def check_site(sites: Collection[str], name: str) -> None:
    """Raise Refused unless `name` is one of the ring's sites."""
    if name not in sites:
        listed = f"sites: {join_words(sites)}" if sites else "the ring has reported no sites yet"
        raise Refused(f"there is no site {name!r}; {listed}", code="not_found")


def site_names(connection: AdminConnection, contact: ContactNode) -> list[str]:
    """Return the ring's sites. Raises Refused if the contact reports none."""

    def fetch() -> list[str]:
        rings = connection.transport.ring({contact.name: contact.address}, connection.query_timeout)
        if not rings:
            raise connection.unreachable([str(contact.address)])
        return [site.name for site in rings[contact.name].sites]

    if names := wait_until(fetch, SITE_SUPPORT_S, DISCOVERY_POLL_S):
        return names
    raise Refused(
        f"{contact.name} runs 0.10.0, which supports sites and changes of the replication factor "
        "or scatter width only once it has met every member: start them all, or upgrade it",
        then=suggest.command("version"),
        code="old_version",
    )


def check_known(contact: ContactNode, name: str) -> None:
    """Raise Refused unless the contact knows of a node `name`, whether or not it is a member."""
    if name not in contact.members:
        close = get_close_matches(name, contact.members, 1)
        guess = f"did you mean {close[0]}?" if close else f"known: {', '.join(contact.members)}"
        raise Refused(f"unknown node {name!r}; {guess}", code="not_found")


# --- stage, plan and commit -----------------------------------------------------------------------


def membership_change(verb: str, node: str, **options: str | int | None) -> reports.StagedChange:
    """Build a change to stage, without the options that are unset."""
    given = {name: value for name, value in options.items() if value}
    return cast(reports.StagedChange, {"verb": verb, "node": node, **given})


def replicas_change(count: int, site: str | None) -> reports.StagedChange:
    """Build a change of a site's replication factor. None stands for the ring's only site."""
    return membership_change("replicas", "", site=site) | {"replicas": count}


def scatter_width_change(width: int | None, site: str | None) -> reports.StagedChange:
    """Build a change of a site's scatter width. A width of None removes the limit."""
    return membership_change("scatter-width", "", site=site) | {"scatter_width": width or 0}


def describe_change(change: reports.StagedChange) -> str:
    """Describe a staged change, such as "join n4" or "replace n2 by n6"."""
    verb, node = change["verb"], change["node"]
    weight = change.get("weight") or 1
    site = change.get("site")
    text = f"{verb} {node or f'site {site}'}"
    if verb == "join" and site:
        text += f" in site {site}"
    if verb == "replicas":
        text = f"replicas {site}={change['replicas']}" if site else f"replicas {change['replicas']}"
    elif verb == "scatter-width":
        text = f"{verb} {change['scatter_width'] or 'off'}" + (f" in site {site}" if site else "")
    elif verb == "replace":
        text += f" by {change.get('by', '?')}"
    elif verb == "reweight":
        text += f" to {weight}"
    elif verb == "join" and weight != 1:
        text += f" with weight {weight}"
    if change.get("force"):
        text += ", abandoning its replicas"
    if change.get("discard"):
        text += ", discarding its data"
    return text


def stage_change(
    connection: AdminConnection,
    contact: ContactNode,
    change: Mapping[str, Any],
    if_needed: bool = False,
) -> reports.StageResult:
    """Stage one change. With `if_needed`, one that has already been committed is skipped."""
    if change.get("site") or change.get("verb") in ("replicas", "scatter-width"):
        site_names(connection, contact)  # a node that reports none would refuse the change
    body = {**change, "if_needed": True} if if_needed else change
    return send_change(connection, contact, reports.STAGE, body)


def staged_for(
    connection: AdminConnection, contact: ContactNode, name: str
) -> list[reports.StagedChange]:
    """Return the changes staged for a node, or else for a site, or all if `name` is ""."""
    own = [change for change in contact.staged if name in ("", change["node"])]
    if own or not contact.staged:
        return own
    ring = connection.ring()
    first = ring.sites[0].name if ring.sites else ""  # which a join does not name
    return [
        change
        for change in contact.staged
        if name == (change.get("site") or ring.site_of(change["node"]) or first)
    ]


def clear_staged(
    connection: AdminConnection, contact: ContactNode, node: str = ""
) -> list[reports.StagedChange]:
    """Discard what is staged for a node or site, or everything, and return those that remain."""
    reply = send_change(connection, contact, reports.CLEAR, {"node": node} if node else {})
    return reply["staged"]


def fetch_plan(
    connection: AdminConnection, contact: ContactNode, expected_id: str = ""
) -> reports.Plan:
    """Plan the staged changes. Raises Refused unless the plan's id starts with `expected_id`."""
    plan = send_change(connection, contact, reports.PLAN, {})
    if not plan["plan"].startswith(expected_id):
        raise Refused(
            f"the ring or the staged changes have changed since plan {expected_id}: nothing was "
            "committed",
            then=suggest.command("cluster plan"),
            code="stale_plan",
        )
    add_space(connection, contact.members, plan)
    return plan


def fetch_task_plan(
    connection: AdminConnection, contact: ContactNode, verb: str, task: str
) -> reports.Plan | None:
    """Plan to abort or resume a task. None if that is refused."""
    try:
        plan = send_change(connection, contact, reports.DRY_RUN, {"task": task, "of": verb})
    except AccessDenied, Refused, Unfinished:
        return None  # the change itself reports the error
    add_space(connection, contact.members, plan)
    return plan


def can_abort(plan: reports.Plan) -> bool:
    """Whether a plan has a change that an abort rolls back."""
    return any(change["verb"] != "remove" for change in plan["staged"])


def abandoned_nodes(plan: reports.Plan) -> list[str]:
    """Return the nodes whose data a plan may lose. The operator must consent if there are any."""
    if not plan["loss"]:
        return []
    forced = [change["node"] for change in plan["staged"] if change.get("force")]
    return forced or [change["node"] for change in plan["staged"]]


def check_plan(
    connection: AdminConnection, plan: reports.Plan, allow_full_disk: bool = False
) -> None:
    """Report the risks of too little disk space, and of leaving fewer nodes than replicas."""
    check_space(connection, plan, can_abort(plan), allow_full_disk)
    leaving = [change["node"] for change in plan["staged"] if change["verb"] == "leave"]
    shrinking = {x["site"] for x in plan["nodes"] if x["node"] in leaving}
    for site in plan["sites"]:
        if site["site"] in shrinking and site["nodes"] < site["n_after"]:
            where = f" in the site {site['site']}" if len(plan["sites"]) > 1 else ""
            effect = f"each key will have only {site['nodes']} of {site['n_after']} replicas{where}"
            connection.accept_risk(Risk(effect, "To restore them, add nodes with empty disks"))


def commit_plan(
    connection: AdminConnection, contact: ContactNode, plan: reports.Plan
) -> reports.Committed:
    """Start a plan's task. The node refuses if the plan is out of date."""
    return send_change(connection, contact, reports.COMMIT, {"plan": plan["plan"]})
