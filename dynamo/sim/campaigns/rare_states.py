"""The rare states that a campaign must reach, with a description of each.

A passing run says little unless it reaches the states in which bugs occur. Each name is a counter
kept by the world, its clients or a node's `stats`. `missed` lists those that no seed reached, and
`totals` defines how many may be missed.
"""

from __future__ import annotations

from collections.abc import Mapping

GROUPS: dict[str, dict[str, str]] = {
    "processes": {
        "died before commit": "a step is lost before any of its responses is sent (N1)",
        "died with messages ahead": "peers receive a write that its sender never commits (N1)",
        "died after commit": "rows are committed but never announced",
        "died while sending": "only some peers receive a step's messages",
        "died of its disk": "a storage error stops a node, which then restarts",
        "frame of a ghost": "frames from a node's previous run are dropped",
        "expired": "requests that were in flight too long are discarded",
        "stamp too old": "a client's request is rejected because of its age",
        "stamp unusable": "a client's write is rejected because its age is unknown",
        "frames_lost": "a failed send counts as a missing response",
        "client died": "a client exits with requests in flight",
        "given up by its client": "an operation continues after its client cancels it",
    },
    "writing": {
        "acknowledged with stand-ins": "a sloppy quorum includes fallback nodes",
        "stood_in": "a fallback node coordinates because no replica is reachable",
        "owners_silent": "a slow replica's write goes to a fallback node",
        "not_stored": "a node rejects a write, and another node is used",
        "puts_taught": "an acknowledgement brings back what the coordinator did not hold",
        "superseded before acknowledged": (
            "a write is superseded before its acknowledgement arrives"
        ),
        "forwarded_again": "a forwarding node tries the next replica",
        "overwritten in one round": "a plain put replaces a value that its client has not received",
        "put names an uncertain put": "a put replaces an earlier one by its id",
        "late_puts": "a late first attempt is treated as a retry",
        "ids_found": "a retry finds its put applied and issues no new dot",
        "questions_unanswered": "a put continues after its id lookup times out",
        "asked_again": "an id lookup is retried with a newer ownership record",
        "ids_met_again": "a second dot of a superseded put arrives",
        "ids_hidden": "a duplicate dot cannot be removed from its list and is hidden",
        "ids_kept_for_a_row": "an id is due to be forgotten while a row still holds it",
        "written again under another id": "an application repeats a write that may have happened",
    },
    "conflicts": {
        "siblings seen": "concurrent values are kept and shown",
        "four siblings or more seen": "a key has at least four siblings",
        "stale context used": "a write covers an older state than the last one seen",
        "context of another client used": "a context travels as text, and covers what it showed",
        "conflicts": "an auto put meets a value and is refused",
        "auto put refused": "a client receives the values that blocked its auto put",
        "put beside siblings that nobody read": (
            "an auto put is stored without replacing unread siblings"
        ),
        "saved again and again": "a client reads once and repeatedly overwrites its own writes",
        "changed anew": "a conditional write finds another value and is retried",
        "siblings_refused": "blind puts are refused at the limit",
        "set merged again": "two clients merge the same set at once",
        "deleted": "a key is deleted, and written again",
    },
    "merging": {
        "merged for a reader": "a counter or a set has siblings, and its reader sees one value",
        "an update of which nobody knows": "a CRDT update has an unknown outcome",
    },
    "reading": {
        "hedged": "a read is hedged because a replica is slow",
        "asked_beyond": "a read is retried with fallback nodes",
        "read_repairs": "read repair updates a stale replica",
        "read_repairs_own": "read repair updates the coordinator",
        "repairs_awaited": "a read waits for its repairs before it shows siblings",
        "repairs_of_others": "read repair times out, and another replica is used",
        "gets_overtaken": "a row changes between a read and its response",
    },
    "hints": {
        "hints_created": "a hint is stored for an unreachable replica",
        "hints_delivered": "a hint is delivered",
        "hints_merged": "a second write is merged into an existing hint",
        "hints_shared": "one hint has several target replicas",
        "hints_own": "a replica keeps the hint because no fallback is left",
        "hints_refused": "a hint that a write does not need is refused at a limit",
        "hints_unanswered": "a delivery is lost and repeated",
        "hints_outgrown": "a hint has grown while it was delivered, and is kept",
        "hints_corrupt": "a corrupt hint is quarantined and its partition synced",
    },
    "repair": {
        "differences": "a differing partition is rechecked before it is synced",
        "exchange_pulled": "anti-entropy pulls missing rows",
        "exchange_pushed": "anti-entropy pushes missing rows",
        "pages_lost": "a sync restarts after losing a page",
        "arcs_synced": "a stale replica has synced enough to count in quorums",
        "records_corrupt": "a corrupt row is quarantined, not treated as absent",
        "ranges_lost": "unreadable rows are not treated as absent",
        "hints_lost": "hints are unreadable, and their targets are synced",
    },
    "memory lost": {
        "fault wipe": "a disk is lost, within the guarantee of W",
        "fault torn": "a disk loses recent writes and reports it",
        "actors_retired": "a store retires actors that it cannot trust",
        "amnesia": "a received clock is ahead of the store's own counter",
        "loss withheld": "a loss beyond the guarantee is skipped",
    },
    "limits": {
        "overloaded": "an overloaded node rejects a request immediately",
        "answered Overloaded": "a client receives an overload error",
        "answered QuorumUnavailable": "a request fails and was definitely not applied",
        "answered QuorumTimeout": "a request ends with an unknown outcome",
        "answered ConnectionFailed": "a client cannot reach any node",
        "answered DiskFull": "a node short of space refuses puts",
        "answered TooManySiblings": "a client is told to read before writing",
        "refused": "an invalid request is rejected without effect",
        "stale_register": "a request with an old ownership record is refused with the newer one",
        "malformed frame dropped": "a corrupt frame is counted and dropped",
    },
    "load": {
        "all lanes busy": "work comes faster than it is done",
        "op took several attempts": "a client asks another node",
        "chain of keys completed": "several keys are written and read in turn, strictly",
        "burst of keys": "many keys are written at once",
        "large value put": "values take many times the space of their clocks",
    },
    "looking on": {
        "scan completed": "a scan completes during concurrent writes",
        "scan gave up": "a scan fails because too few replicas respond",
        "asked about key": "an operator inspects a key on one node",
        "forged context used": "a forged context is rejected",
        "served while somebody was down": "requests succeed while a node is down",
    },
    "a ring in part": {
        "the core came to rest without the others": (
            "healthy nodes converge while others stay broken"
        ),
        "broken for ever: dead": "a node never restarts",
        "broken for ever: paused": "a node stays paused",
        "broken for ever: deaf": "a node can send but not receive",
        "broken for ever: mute": "a node can receive but not send",
        "broken for ever: flapping": "a node is only intermittently reachable",
    },
}

RARE_STATES: tuple[str, ...] = tuple(name for group in GROUPS.values() for name in group)
# The states that need the feature "finite disks", and the profiles that have it.
FINITE_DISKS = {
    "disk filled": "the stored bytes reach the size of a disk",
    "disk filled during an outage": "they do so while a member is down",
    "disk enlarged for live data": "the live data does not fit when the faults end",
    "rows_released": "an expired value in a row loses its payload",
    "hints_released": "an expired value in a hint loses its payload",
    "released during an outage": "a value loses its payload while a member is down",
}
FINITE_DISK_PROFILES = ("swarm", "space")


def states_of(profile: str) -> tuple[str, ...]:
    """Return the states that a campaign with this profile reports."""
    return (*RARE_STATES, *FINITE_DISKS) if profile in FINITE_DISK_PROFILES else RARE_STATES


def missed(marks: Mapping[str, int]) -> list[str]:
    """Return the states that no seed reached, in the order of `GROUPS`."""
    return [name for name in RARE_STATES if not marks.get(name)]
