"""One rollback of a bucket: its safety checks, its plan and the verification of its result."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from dynamo.admin.connection import AdminConnection
from dynamo.admin.consequences import OTHER_RING, Risk, unsafe
from dynamo.admin.errors import Refused
from dynamo.admin.progress import Advance, ProgressCallback, start_step
from dynamo.client.api.raw import Raw
from dynamo.client.errors import DynamoError
from dynamo.client.formatting import join_words, key_text
from dynamo.core.base.sort_keys import SortKey
from dynamo.operations.backups.ring_identity import RingIdentity, running_ring
from dynamo.operations.bulk.importing import CALL_S, CALL_TRIES
from dynamo.operations.bulk.records import key_label
from dynamo.operations.bulk.rollback import (
    CREATE,
    EXPIRE,
    NEW,
    OVERWRITE,
    SAME,
    Difference,
    KeySelection,
    Reverter,
)
from dynamo.operations.bulk.rollback_source import RollbackSource
from dynamo.operations.bulk.scratch import scratch_database

if TYPE_CHECKING:
    from dynamo.client.api.blocking import Bucket

BUCKETS_SUGGESTED = 10


def select_keys(
    bucket: Bucket[Any],
    group: str | bytes | None,
    prefix: str | bytes | None,
    keys: Iterable[SortKey],
) -> KeySelection:
    """Select keys of `bucket`. If there is a `group`, `bucket` must be the view of that group."""
    return KeySelection(
        bucket.name.encode(),
        os.fsencode(prefix or ""),
        frozenset(map(bucket._calls.full_key, keys)),
        os.fsencode(group or ""),
    )


@contextmanager
def open_rollback(
    connection: AdminConnection,
    source: RollbackSource,
    delete_new: bool,
    on_unreachable: Callable[[list[str]], None],
) -> Iterator[RollbackJob]:
    """Prepare a rollback. `on_unreachable` receives the nodes that do not respond, if any."""
    ring = connection.ring()
    short = dict.fromkeys(connection.reported_down(ring.nodes), connection.first_timeout)
    unreachable = [
        name
        for name, address in ring.nodes.items()
        if not connection.transport.ring({name: address}, short.get(name, connection.query_timeout))
    ]
    if unreachable:
        on_unreachable(unreachable)
    all_up = not unreachable and len(ring.nodes) >= ring.n
    client = connection.client(timeout=connection.timeout or CALL_S, tries=CALL_TRIES, w="quorum")
    raw = Raw(client)
    identity = running_ring(connection, ring, raw.tag())
    with scratch_database() as scratch:
        reverter = Reverter(raw, scratch, source.selection, all_up)
        yield RollbackJob(reverter, source, delete_new, identity, connection.accept_risk)


class RollbackJob:
    """Call `load`, `plan` and `apply` in this order. Only `apply` writes.

    `differing` is the number of keys that need a change, as of the last comparison.
    """

    def __init__(
        self,
        reverter: Reverter,
        source: RollbackSource,
        delete_new: bool,
        ring: RingIdentity,
        accept_risk: Callable[[Risk], None],
    ) -> None:
        self._ring = ring
        self._accept_risk = accept_risk
        self._reverter = reverter
        self._source = source
        self._delete_new = delete_new
        self.differing = 0

    @property
    def changed(self) -> int:
        """The number of keys that have been rolled back, without those in flight."""
        return self._reverter.changed

    @property
    def compared_all_replicas(self) -> bool:
        """Whether the last comparison read every replica, and not just a quorum."""
        return self._reverter.reads_all_replicas

    def load(self, progress: ProgressCallback) -> None:
        """Read the whole source before anything is written, and refuse one that looks wrong."""
        source, has_keys = self._source, False
        for full, saved in source.read(start_step(progress, "saved rows read")):
            has_keys = True
            if not self._reverter.save(full, saved):
                raise Refused(
                    f"the source has the key {key_label(full)} more than once, so its "
                    "saved state is ambiguous: use a single export"
                )
        if source.selection.bucket not in source.buckets:
            others = ", ".join(map(key_text, source.skipped_buckets[:BUCKETS_SUGGESTED]))
            hint = f"Choose a bucket with --bucket, such as: {others}" if others else "It is empty"
            raise Refused(
                f"the source has no keys in bucket {key_text(source.selection.bucket)}", hint=hint
            )
        if not has_keys and not self._delete_new:
            raise Refused(
                "the source has none of the selected keys",
                hint="Check --key or --prefix. To delete keys created since, add --delete-new",
            )
        if source.gaps and self._delete_new:
            raise Refused(f"--delete-new needs a complete source, but {source.gaps[0]}")
        if source.prefix_limit and self._delete_new:
            raise unsafe(
                f"{source.prefix_limit}, so --delete-new would delete the other selected keys",
                "Select that prefix with --prefix",
            )
        for risk in self._risks():
            self._accept_risk(risk)

    def _risks(self) -> Iterator[Risk]:
        way_back = "Only a backup or export of this ring can undo that, so take one first"
        if names := sorted({x.name for x in self._source.rings if x.differs_from(self._ring)}):
            named = "also named" if names == [self._ring.name] else "named"
            deletes = ", and deletes the keys that it lacks" if self._delete_new else ""
            effect = (
                f"the source is from another ring, {named} {join_words(names)}. A rollback "
                f"overwrites keys with that ring's values{deletes}"
            )
            yield Risk(effect, way_back, OTHER_RING)
        if self._source.is_prefix_unknown and self._delete_new:
            effect = (
                "the export does not record its prefix. If it had one, --delete-new deletes every "
                "selected key outside it, unless you pass the same --prefix"
            )
            yield Risk(effect, way_back)

    def plan(self, progress: ProgressCallback) -> dict[str, int]:
        """Compare the ring with the source, and return the number of keys for each action."""
        counts = self._compare(start_step(progress, "keys compared"))
        return {
            "create": counts[CREATE],
            "overwrite": counts[OVERWRITE],
            "leave": counts[SAME],
            "expire": counts[EXPIRE],
            "delete": counts[NEW] if self._delete_new else 0,
            "keep": 0 if self._delete_new else counts[NEW],
        }

    def apply(self, progress: ProgressCallback) -> None:
        """Write the planned changes, then compare again."""
        try:
            advance = start_step(progress, "keys rolled back", self.differing)
            self._reverter.apply(self._delete_new, advance)
            self._compare(start_step(progress, "keys verified"))
        except DynamoError as error:
            error.maybe_applied = error.maybe_applied or self.changed > 0
            raise

    def differences(self) -> Iterator[Difference]:
        """Yield the keys that `differing` counts."""
        return self._reverter.differences(self._delete_new)

    def _compare(self, advance: Advance) -> Counter[str]:
        counts = self._reverter.compare(advance)
        self.differing = counts.total() - counts[SAME] - (0 if self._delete_new else counts[NEW])
        return counts
