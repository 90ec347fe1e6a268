"""Reports edits of [[members]], which must not change after a ring's first start.

A node with an empty disk computes the first table from that list, so an edit can add members or
change replicas without a commit (see `cluster_state`).

The ring's state does not show what the list was. Commits replace weights, and each node announces
the zone from its own file. A node therefore records the original entries in its data directory when
it first has its ring. An entry is accepted if it equals that record, or follows a change that was
made in the supported way.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import suppress

import msgspec

from dynamo.core.cluster.items import OUT, TASKS_MAX
from dynamo.core.cluster.ring import Member
from dynamo.core.node import Node
from dynamo.osutil.fsync import update_synced
from dynamo.server.config import Settings

log = logging.getLogger("dynamo.server")

RECORD_FILE = "members.json"
EDITS_SHOWN = 8


class Entry(msgspec.Struct, frozen=True):
    """The zone and weight with which a node became a member. RECORD_FILE has one for each name."""

    zone: str
    weight: int


class MemberListCheck:
    """Logs each edit once, and adds the edits to the node's status."""

    def __init__(self, settings: Settings, node: Node) -> None:
        self._listed = settings.listed_members
        self._cluster = node.cluster
        self._status = node.configured
        self._file = None if settings.durability == "memory" else settings.data_dir / RECORD_FILE
        self._version = (-1, 0)
        # With an empty store, the record may be that of an earlier ring.
        self._original = self._read() if node.cluster.confirmed else {}

    def poll(self) -> None:
        """Compare the list with the ring if that has changed. Call this between steps."""
        cluster = self._cluster
        version = cluster.membership_version, len(cluster.tasks)
        if version == self._version or not self._listed or not cluster.confirmed:
            return
        self._version = version
        self._record_members()
        edits = [edit for member in self._listed for edit in self._edits_of(member)][:EDITS_SHOWN]
        if new := [edit for edit in edits if edit not in self._status.get("edited_members", ())]:
            log.warning(
                f"[[members]] was edited after the ring was created: it {', and '.join(new)}. "
                "Partitions can then change replicas without their data, so undo the edit. To add "
                "a node, start it with seeds instead, then run `dynamo cluster join` and commit. "
                "See `dynamo doctor`"
            )
        self._status["edited_members"] = edits

    def _read(self) -> dict[str, Entry]:
        if self._file is not None:
            with suppress(OSError, UnicodeError, msgspec.MsgspecError):
                return msgspec.json.decode(self._file.read_bytes(), type=dict[str, Entry])
        return {}

    def _record_members(self) -> None:
        """Record all members at first, and later only those that a commit has added."""
        cluster = self._cluster
        # Only the latest tasks are kept, so a full list may lack a join.
        is_any_accepted = not self._original or len(cluster.tasks) >= TASKS_MAX
        listed = {member.name: member for member in self._listed}
        added = {}
        for name in sorted(cluster.desired_statuses.keys() - self._original.keys()):
            member = listed.get(name) or cluster.member(name)
            is_aborted_join = cluster.status(name) == OUT and not cluster.generation(name)
            if member and not is_aborted_join and (is_any_accepted or name in cluster.joined_names):
                added[name] = self._first_entry(member)
        self._original |= added
        if added and self._file is not None:
            with suppress(OSError):  # the next start uses the ring's state instead
                update_synced(self._file, msgspec.json.encode(self._original))

    def _first_entry(self, member: Member) -> Entry:
        """Return the ring's values where they have never changed, and otherwise the listed ones."""
        cluster, zone = self._cluster, member.zone
        is_own = member.name == cluster.name
        record = cluster.previous_record if is_own else cluster.records.get(member.name)
        if record is not None and record.incarnation <= 1:
            zone = record.zone
        desired = cluster.desired_statuses[member.name]
        return Entry(zone, desired.weight if desired.ver == 1 else member.weight)

    def _edits_of(self, member: Member) -> Iterator[str]:
        cluster, name = self._cluster, member.name
        original = self._original.get(name)
        if original is None:
            yield f"lists {name}, which no committed change has added to the ring"
            return
        desired, record = cluster.desired_statuses.get(name), cluster.records.get(name)
        is_committed = desired is not None and desired.ver > 1 and desired.weight == member.weight
        if member.weight != original.weight and not is_committed:
            yield f"gives {name} weight {member.weight} instead of {original.weight}"
        # This node announces the zone in the list. Another one reports its own list, if it has one.
        is_announced = name != cluster.name and record is not None and record.zone == member.zone
        if member.zone != original.zone and not is_announced:
            yield f'gives {name} zone "{member.zone}" instead of "{original.zone}"'
