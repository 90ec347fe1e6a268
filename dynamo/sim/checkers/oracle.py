"""Checks the ring's guarantees against the client history, without trusting the nodes.

For each key, the oracle keeps every write and its *past*: the writes that it transitively covers
(see `history`). A read that returned S has *seen* `S ∪ past(S)`, and a write with that read's
context covers exactly that set.

The ring is *at rest* once faults and clients have stopped and it has converged. The check is then
exact: a key's values must be the maximal elements of the acknowledged writes and of the
unknown-outcome writes that took effect. A delete is a write without a value. A put with a TTL is
like any other until it may have expired, and like a delete afterwards (see `expiry`).

Invariants that clients cannot observe are checked by the classes in `disks` and `availability`.
`final_checks` checks the whole ring at rest. A new invariant is a class there or a method here.

Violations are reported under these ids, each checked in whole or in part:

  I1   whole    an acknowledged write is readable or covered at rest; if no disk lost data, so is
                any committed write with an unknown outcome; no row vanishes from a disk
  I2   whole    a value is returned or stored only under its key, only after its write began, and
                never if the write was reported as failed
  I3   whole    a deleted value is not returned at rest, or by a strict read that follows the
                delete's acknowledgement; no row resurrects a superseded value
  I4   whole    siblings are concurrent and distinct; a strict read by a key's only writer returns
                none of its acknowledged writes except the last; a merged or touched value is no
                newer than what its call has read (`rewrites`)
  I5   whole    within a time derived from the settings, replicas have equal bytes and Merkle
                roots, other nodes hold nothing, and all nodes agree on data and cluster state
  I6   part     a strict read returns earlier acknowledged strict writes or their successors, and
                nothing they cover; a session has monotonic reads and read-your-writes through one
                coordinator that did not restart; a scan includes every earlier strict write. Not
                guaranteed: monotonic reads across coordinators below strict levels
  I7   whole    a strict counter read includes earlier acknowledged increments and no more than
                was attempted; at rest, each increment counts once (at most once if its outcome
                is unknown), as does each `modify` call (`modifying`)
  I8   whole    no acknowledged set element is missing and no removed one returns, in CRDT sets,
                maps and sets stored as siblings (an add sent to two nodes may arrive late and
                restore its element: see `crdts`)
  I9   whole    no hint is deleted before its target replica has the data; created always equals
                delivered plus pending; no hint remains at rest; a batch omits no hint
  I10  whole    a partition's owners are distinct, records never regress, switched versions form
                one chain per partition (`ownership`), and all tables are equal at rest
  I11  whole    a departed node never rejoins and owns nothing at rest; incarnations and boot
                counters increase; peers detect a rolled-back disk; if two processes with one name
                reach the ring, only one serves
  I12  whole    a put is on W disks when it is acknowledged, or on one if it is degraded, and
                synced if it requested that; at "fsync", puts and reads depend only on synced rows
  I13  whole    an operation finishes by its deadline, and succeeds if enough nodes were reachable
                throughout (`availability`)
  I14  whole    every response and commit has exactly the bytes that were written; no record is
                corrupt at rest
  I15  part     the tables, caches and queues of nodes and clients stay within their limits and are
                empty at rest; tombstones are purged if deadlines are short enough to wait for
                (profile `deletes`); a purge adds no entry to a key's vector clock (`expiry`)
  I16  whole    two runs of a seed are identical; see `simulation`
  I17  whole    conditional writes and `delete_all` report what they did, see `conditions`; they
                and merged values undo no write that their coordinator holds (`conditional_puts`)
  I18  whole    a range read is ordered, bounded and as complete as quorum reads, see `groups`
  I19  whole    a watch is monotonic, reaches the latest state and is never silent, see `watchers`
  I20  whole    `modify`, `resolve` and write-backs keep a key's expiry or its absence (`rewrites`),
                and renew a default TTL (`expiry`)
  I21  part     a session accepts the loss of a version if it was purged, and never while a member
                has it, also with `via=`
  I22  whole    only default levels degrade, a degraded response says so, and only a synced replica
                reports a missing key (`degraded`); conditional calls and a `modify` that would
                discard values never degrade (`undegraded`)
  I23  whole    only a plain put counts as overwritten, by one that was sent after it began
                (`acks`); without faults, hot plain puts take three requests and leave one value
  I24  part     an edit never drops or shortens a revocation marker; without faults, each cache
                increment counts once, or at most once if it was cancelled (`edits`)
  I25  whole    a client with `site=` sends its requests only to nodes of that site (`caller`)
  I26  whole    a reported replication lag is never too low, and is small at rest (`lag`)
  I27  end      one bad node fails no request, and at most triples the p99 (`performance`)
  I28  whole    a backlog drains at 70% of the link's spare capacity, sent once (`performance`)
  I29  end      keys are readable and writable exactly when the health checks say so (`drill`)
  I30  end      the stop guard refuses exactly when stopping the node makes calls fail (`drill`)
  I31  end      a healthy ring has every write on its replicas; a healed one is healthy (`drill`)
  I32  whole    once the live data fits, no disk stays full and puts succeed (`disk_space`)
  I33  whole    a value is released only once two clocks have expired it, and keeps its id and times
  I34  end      expired rows and hints lose their payloads while a member is down
  I35  whole    a put is based on its caller's last read or write, joins exactly the overlapping
                puts, and is plain only without a read (`read_model`); a write-back replaces only
                what it merges, and a put names only its caller's uncertain puts (`calls`); one
                writer's successive plain puts leave one value (`scripts`)
  I36  whole    a value is not returned after its expiry, nor released or purged before it. Until
                then, I1, I6, I18 and I19 apply to it (`expiry`). A `touch` does not revive it
  I37  end      restoring several nodes hides no key of their backups, and revives none beside a
                current replica (`restore_drill`)
  I38  whole    a full disk stores no new value from a peer; without any space, it stores no row,
                vote or sweep mark (`full_disks`)
  I39  part     a node with an unsupported release counts as down and gets no put until it is
                upgraded, and any earlier release keeps the gate closed (`peer_releases`)
  I40  end      after a lost table, no read returns an older state, and reads fail only for keys
                that no replica has and that were not written since (`loss_drill`)
  I41  whole    a node accepts no put that is so old that its id may have been forgotten
                (`acks`)
  I42  whole    an overwrite replaces no value that was stored after it was sent (`overwrites`)
  I43  whole    calls that do not overlap leave the value, type and expiry of a healthy ring, and a
                `touch` never undoes a delete (`sequences`)
  I44  whole    a client retries on another replica while one node hangs, and stops resending while
                all are silent (`retries`)
  X3   whole    no page or cursor of a scan names a key outside its prefix (`scans`)
  L3   whole    at rest, all nodes have the same ring time: the median of their wall clocks; no
                timestamp is ahead of every node's ring time (`rewrites`)
  G9   end      nodes whose disks are all empty have no ring (`empty_starts`)
  D1            a dot permanently identifies one write
  D4   part     a corrupt context, or one issued for another key, is rejected
  N0            no node or client engine raises an exception

With several sites, a strict read is checked against the strict writes of its own site, and against
those of other sites if their `sites` add up to more than the number of sites (`must_see`).

A violation that the manual lists as a limit is counted instead of reported (`exemptions`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from dynamo.core.base.large_messages import PREVIEW_BYTES
from dynamo.core.base.messages import DELETE, KEEP_TTL, NO_TTL, UNREAD
from dynamo.core.cluster.items import NEWEST, NO_PROPERTIES, Properties
from dynamo.sim.checkers.exemptions import Exemption
from dynamo.sim.checkers.expiry import ExpiryModel
from dynamo.sim.checkers.history import (
    FAIL,
    INFO,
    LOCAL,
    OK,
    OPEN,
    UNSENT,
    KeyHistory,
    Lifetime,
    Scope,
    Seen,
    Violation,
    Write,
    bits_of,
)
from dynamo.sim.hardware.machine import NEVER_MS

__all__ = [
    "FAIL",
    "INFO",
    "NEVER_MS",
    "OK",
    "OPEN",
    "KeyHistory",
    "Oracle",
    "Seen",
    "StopRun",
    "Violation",
    "Write",
]

READ_INVARIANTS = ("I3", "I4", "I6", "I7", "I8")  # invariants that a read can violate
_EMPTY = KeyHistory()


class StopRun(BaseException):  # not an Exception, so that no handler catches it
    """Raised to end a brief run at its first violation."""


class Oracle:
    """Records calls as they happen. The run and the final checks add to `violations`.

    With `brief`, the first violation ends the run by raising `StopRun`.
    """

    expiry: ExpiryModel  # set by the world, and needed only for TTLs and last write wins

    def __init__(self, cuts: bool = True, brief: bool = False) -> None:
        self._cuts = cuts  # whether messages may be lost or held
        self.unheard_ms = NEVER_MS  # since when a running host's messages have been lost
        self._brief = brief
        self.violations: list[Violation] = []
        self.exemptions: Counter[str] = Counter()  # the violations that each has excused
        self.has_few_ids = False  # nodes exceed `ids_max`, and forget superseded puts
        self.evicted_ms = -1  # when a node last reported that it had evicted a put id
        self.sees_disks = False  # every write that takes effect gets its `stored_ms`
        self.buckets: dict[bytes, Properties] = {}  # by the prefix of their full keys
        self.copied_to_removed: set[str] = set()  # puts with a second dot on a removed node
        self.on_lost_sites: set[str] = set()  # unsent writes that a disk of their site had
        self.writes: dict[str, Write] = {}  # by uid
        self._keys: dict[bytes, KeyHistory] = {}
        self._shown: dict[str, int] = {}  # uid -> when a read first returned it
        # In flight -> description, deadline.
        self._due: dict[tuple[str, int], tuple[object, int]] = {}
        self.loss_ms = -1  # when a disk last lost data
        # Two processes serve under one name, so reads are checked only at rest.
        self.two_serve = False
        self.isolated_sites: set[str] = set()  # cut off for removal; their writes arrive late
        self.site_count = 1  # including sites that were retired or destroyed

    def keys(self) -> list[bytes]:
        return sorted(self._keys)

    def writes_of(self, key: bytes) -> list[Write]:
        return self.of(key).writes

    def of(self, key: bytes) -> KeyHistory:
        """Return a key's history, which is empty if it was never written."""
        return self._keys.get(key, _EMPTY)

    @property
    def retry_siblings(self) -> int:
        """How often a resent put has reappeared."""
        return self.exemptions[Exemption.RESENT_PUT.name.lower()]

    def excuse(self, exemption: Exemption) -> None:
        """Count a violation that the manual permits."""
        self.exemptions[exemption.name.lower()] += 1

    def accuse(self, number: str, key: bytes, text: str, unless: Exemption | None = None) -> None:
        """Report a violation of an invariant, unless an exemption applies."""
        exemption = unless or Exemption.CLONE.when(self.two_serve and number in READ_INVARIANTS)
        if exemption:
            self.excuse(exemption)
            return
        self.violations.append(Violation(number, key, text))
        if self._brief:
            raise StopRun

    def note_loss(self, now_ms: int) -> None:
        """Record that a fault made a disk lose data."""
        self.loss_ms = now_ms

    def note_unsent(self, write: Write) -> None:
        """Record that a write's site lost its disks before another site had the write."""
        write.frail, write.scope = True, UNSENT

    def loss_exemption(self, write: Write) -> Exemption | None:
        """Return the exemption that permits an acknowledged write to be absent at rest, if any."""
        if write.frail and self.loss_ms >= write.begun_ms:
            return Exemption.LOST_SITE if write.scope is UNSENT else Exemption.LOW_W
        shared = [other.exemption for other in write.overwriters]
        return write.exemption or (shared[0] if shared and all(shared) else None)

    def absence_exemption(self) -> Exemption:
        """Return the exemption for a version that a client has seen, but that no member has."""
        return Exemption.LOW_W if self.loss_ms >= 0 else Exemption.ONLY_ON_REMOVED_NODES

    def must_see(self, write: Write, scope: Scope, begun_ms: int) -> bool:
        """Whether a strict read must include a write, or one that covers it."""
        if not write.strict or write.ended_ms >= begun_ms or write.scope is UNSENT:
            return False
        return self._shares_a_site(write, scope)

    def _shares_a_site(self, write: Write, scope: Scope) -> bool:
        overlaps = write.scope.sites + scope.sites > self.site_count
        return write.scope.site == scope.site or (
            overlaps and scope.site not in self.isolated_sites
        )

    # --- operations -----------------------------------------------------------------------------

    def begin(self, op: tuple[str, int], what: object, deadline_ms: int) -> None:
        """Record an operation that must finish by `deadline_ms`. `what` describes it in reports."""
        self._due[op] = (what, deadline_ms)

    def end(self, op: tuple[str, int], now_ms: int) -> None:
        what, deadline_ms = self._due.pop(op)
        if now_ms > deadline_ms:
            late_ms = now_ms - deadline_ms
            self.accuse("I13", b"", f"{op[0]}: {what} ended {late_ms} ms after its deadline")

    def last_due_ms(self) -> int:
        """The latest deadline of any in-flight operation, or -1 if there is none."""
        return max((deadline_ms for _, deadline_ms in self._due.values()), default=-1)

    def nothing_open(self, now_ms: int) -> None:
        """Report the operations that are still unfinished after all clients have stopped."""
        for op, (what, deadline_ms) in self._due.items():
            self.accuse("I13", b"", f"{op[0]}: {what} never ended; due {deadline_ms}, now {now_ms}")
        self._due.clear()

    def begin_write(
        self, key: bytes, uid: str, seen: Seen | None, now_ms: int, delete: bool = False
    ) -> Write:
        """Record the start of a put or delete.

        `seen` is what its context covers: 0 for a blind write, and None if unknown.
        """
        assert uid not in self.writes, "values are unique"
        write = self.writes[uid] = self.track(key).begin(key, uid, seen, delete, now_ms)
        return write

    def track(self, key: bytes) -> KeyHistory:
        """Return the history of a key that is about to be written."""
        history = self._keys.get(key)
        if history is None:
            history = self._keys[key] = KeyHistory()
        return history

    def further(
        self,
        write: Write,
        covers: Seen,
        shown: Iterable[str],
        doubtful: bool,
        flags: int,
        deadline_ms: int = 0,
    ) -> None:
        """Record another round of a put that encountered unseen values.

        `covers` is what its context covers, and `shown` the values returned with that context. With
        UNREAD, the node decides which of them it replaces, and ignores those that have expired
        when it stores the put. That is by `deadline_ms`.
        """
        history = self._keys[write.key]
        if flags & UNREAD:
            plain = [uid for uid in shown if not self.writes[uid].unread]
            plain = [uid for uid in plain if not self._may_be_superseded_copy(uid)]
            plain = [x for x in plain if not self.may_have_expired(self.writes[x], deadline_ms)]
            if len(plain) > 1:  # these remain as siblings
                covers = self.seen(write.key, [uid for uid in shown if self.writes[uid].unread])
            write.unread = True
            history.perhaps |= covers
            covers = 0
        if doubtful:  # one of the rounds was stored, but it is unknown which
            history.perhaps |= covers ^ write.past
            covers &= write.past
        write.past = covers | write.named
        for other in history.of(write.named):  # see `name`
            history.perhaps |= other.past & ~write.past

    def name(self, write: Write, other: Write) -> None:
        """Record that a write replaces another by its id, as it would a second dot of a put.

        What that one has replaced is gone only if it was stored first. A CONFLICT does not list it,
        although its context covers it.
        """
        other.needs_put_id = True
        write.named |= other.bit
        write.past |= other.bit
        self._keys[write.key].perhaps |= other.past & ~write.past
        if other.status != OK:
            self._keys[write.key].perhaps |= other.bit

    def _may_be_superseded_copy(self, uid: str) -> bool:
        """Whether a value may be the second dot of a superseded put, which nodes discard (D5)."""
        write = self.writes[uid]
        history = self._keys[write.key]
        return self.may_return(uid) and bool(
            write.bit & history.perhaps or any(write.bit & other.past for other in history.writes)
        )

    def end_write(self, write: Write, status: str, now_ms: int, strict: bool = False) -> None:
        """Record an outcome: OK (acknowledged), FAIL (not applied) or INFO (unknown).

        `strict` means that W replicas acknowledged it, so reads from R replicas must include it.
        """
        write.status = status
        history = self._keys[write.key]
        if status == OK:
            write.ended_ms = now_ms
            if strict:
                history.note_strict(write)
        elif status == FAIL and write.uid in self._shown:
            self.accuse("I2", write.key, f"{write} was shown at {self._shown[write.uid]}")
        elif status == FAIL and write.kept:
            self.accuse("I2", write.key, f"{write} is on a disk, but was reported as not applied")

    def committed(self, write: Write) -> None:
        """Record that a disk has committed the write."""
        write.kept = True
        if write.status == FAIL:
            self.accuse("I2", write.key, f"{write} is on a disk, but was reported as not applied")

    # --- deletes and expiry ---------------------------------------------------------------------

    def _properties(self, key: bytes) -> Properties:
        matches = (x for prefix, x in self.buckets.items() if key.startswith(prefix))
        return next(matches, NO_PROPERTIES)

    def is_last_write_wins(self, key: bytes) -> bool:
        """Whether a key is in a last-write-wins bucket."""
        return self._properties(key).conflicts == NEWEST

    def note_ttl(self, write: Write, ttl_ms: int, flags: int, kept: Sequence[Write] = ()) -> None:
        """Record the lifetime of a put, from the TTL and flags of its call and from its bucket.

        `kept` has the values whose expiry it keeps, if its call is known to do that.
        """
        history, default_ms = self._keys[write.key], self._properties(write.key).ttl_ms
        if ttl_ms and (kept or flags & KEEP_TTL):
            history.note_lifetime(write, self._kept_lifetime(write, kept, max(ttl_ms, default_ms)))
        elif ttl_ms:
            history.note_lifetime(write, Lifetime(ttl_ms, ttl_ms))
        elif default_ms and not flags & (DELETE | NO_TTL):
            history.note_lifetime(write, Lifetime(default_ms, default_ms, True, True))

    def _kept_lifetime(self, write: Write, kept: Sequence[Write], longest_ms: int) -> Lifetime:
        """A rewrite lasts as long as the last of the values that it has read (I20)."""
        read = list(dict.fromkeys(kept)) or self.of(write.key).newest(write.past)
        left_ms = [
            x.lifetime.shortest_ms - (0 if x.lifetime.is_default else write.begun_ms - x.begun_ms)
            for x in self.missing(write.key, sum(x.bit for x in read), 0)
            if x.lifetime
        ]
        is_default = all(x.lifetime and x.lifetime.is_default for x in read)
        may_be_default = any(x.lifetime and x.lifetime.may_be_default for x in read)
        origins = [y for x in kept if x.lifetime for y in x.lifetime.origins or (x,)]
        return Lifetime(
            max(left_ms, default=0),
            longest_ms,
            is_default and bool(left_ms),
            may_be_default,
            () if may_be_default else tuple(dict.fromkeys(origins)),
        )

    def may_have_expired(self, write: Write, by_ms: int = 0) -> bool:
        """Whether a put has a TTL, and some node may consider it expired by now or by `by_ms`."""
        if write.lifetime is None:
            return False
        now_ms, ttl_ms = max(by_ms, self.expiry.now_ms()), write.lifetime.shortest_ms
        if now_ms >= write.begun_ms + ttl_ms:
            return True
        return now_ms >= self.expiry.earliest_ms(ttl_ms, write.begun_ms, write.stored_ms)

    def removals(self, key: bytes) -> list[Write]:
        """Return the deletes that may have taken effect, and the puts that may have expired.

        They are invisible, and an empty read may carry a context that covers one. Each therefore
        excuses the absence of the writes in its past.
        """
        return [
            write
            for write in self.of(key).removals
            if write.status != FAIL
            if write.stored_ms >= 0 or write.status == OK or not self.sees_disks
            if write.delete or self.may_have_expired(write)
        ]

    def missing(self, key: bytes, among: Seen, seen: Seen) -> list[Write]:
        """Return the puts of `among` that nothing in `seen`, no delete and no expiry explains."""
        history = self.of(key)
        if not history.uncovered(among, seen):
            return []
        return history.uncovered(among, seen | bits_of(self.removals(key)))

    def is_later(self, write: Write, other: Write) -> bool:
        """Whether a write must have a higher timestamp than another, whichever clocks were used.

        An expiry change has the time of the put whose payload it keeps.
        """
        write, other = write.source or write, other.source or other
        is_stored = other.stored_ms >= 0
        return is_stored and write.begun_ms > other.stored_ms + self.expiry.disagreement_ms

    def requiring_a_value(self, key: bytes, writes: Iterable[Write]) -> list[Write]:
        """Return those of these writes that make a key have a value, their own or a later one."""
        history, removals = self.of(key), self.removals(key)
        puts = [write for write in writes if not write.delete]
        if not removals:
            return puts
        if any(write.opaque for write in removals):
            return []  # what they have removed is unknown
        if self.is_last_write_wins(key):
            last = max(removals, key=lambda write: (write.source or write).stored_ms)
            return [write for write in puts if self.is_later(write, last)]
        return history.uncovered(sum(write.bit for write in puts), bits_of(removals))

    def unexpired(self, key: bytes, uids: Iterable[str], begun_ms: int) -> None:
        """Check that a request that began at `begun_ms` returns no expired value (I36)."""
        for uid in uids:
            write = self.writes.get(uid)
            if write is None or write.lifetime is None:
                continue
            puts = [
                (x.lifetime.longest_ms, x.begun_ms, x.stored_ms)
                for x in write.lifetime.origins or (write,)
                if x.lifetime and x.stored_ms >= 0
            ]
            ends_ms = [stored_ms + ttl_ms for ttl_ms, _, stored_ms in puts]
            if ends_ms and begun_ms > max(ends_ms) + self.expiry.tolerance_ms:
                latest_ms = max(self.expiry.latest_ms(*put, begun_ms) for put in puts)
                text = f"{write} is returned to a request from {begun_ms}, after its expiry"
                exemption = Exemption.EXPIRY_CLOCKS.when(begun_ms <= latest_ms)
                self.accuse("I36", key, text, unless=exemption)

    def discarded(self, uid: str, what: str) -> None:
        """Check a value that a node releases or purges as expired (I36)."""
        write = self.writes.get(uid)
        if write and write.lifetime and not self.may_have_expired(write):
            self.accuse("I36", write.key, f"{what} {write} before its expiry")

    # --- responses ------------------------------------------------------------------------------

    def seen(self, key: bytes, uids: Iterable[str]) -> Seen:
        """Return the writes covered by a context that came with exactly these values."""
        writes = [self.writes[uid] for uid in uids if uid in self.writes]
        return bits_of(write for write in writes if write.key == key)

    def shown(self, key: bytes, uids: Sequence[str], now_ms: int, few: bool = False) -> Seen:
        """Check the values of a response, and return what its context covers.

        `few` means that less than a quorum responded. A node that was down may still hold the first
        attempt of a retried put that was superseded under another dot.
        """
        known = [self._known(key, uid, now_ms) for uid in uids]
        writes = [write for write in known if write is not None]
        if len(writes) > 1:
            self._check_siblings(key, writes, now_ms, few)
        return bits_of(writes)

    def payloads(self, key: bytes, values: Iterable[tuple[int, bytes]], where: str) -> list[str]:
        """Return the writes that produced a response's values, verifying their bytes (I14)."""
        uids = []
        for _, payload, *_ in values:
            uid = uid_of(payload)
            self.compare(key, self.writes.get(uid), payload, where)
            uids.append(uid)
        return uids

    def completed(self, payload: bytes) -> bytes:
        """Return the value of which a payload is the preview, or else the payload."""
        write = self.writes.get(uid_of(payload))
        whole = b"" if write is None else write.payload or b""
        return whole if whole[:PREVIEW_BYTES] == payload else payload

    def compare(self, key: bytes, write: Write | None, payload: bytes, where: str) -> None:
        """Check that a payload equals the bytes that were written.

        `where` completes the violation message: "to c1", "on the disk of n2".
        """
        if write is not None and write.payload is not None and write.payload != payload:
            self.accuse(
                "I14",
                key,
                f"{write} is shown with other bytes {where}: {len(payload)} instead of "
                f"{len(write.payload)}, {payload[:24]!r}",
            )

    def _known(self, key: bytes, uid: str, now_ms: int) -> Write | None:
        write = self.writes.get(uid)
        if write is None or write.key != key or write.delete:
            self.accuse("I2", key, f"{uid} was returned at {now_ms}, but never written to this key")
            return None
        if write.status == FAIL:
            self.accuse("I2", key, f"{write} was shown at {now_ms}")
        self._shown.setdefault(uid, now_ms)
        return write

    def _check_siblings(self, key: bytes, writes: list[Write], now_ms: int, few: bool) -> None:
        bits = 0
        for write in writes:
            if bits & write.bit:
                text = f"{write} was shown twice at {now_ms}"
                self.accuse(
                    "I4", key, text, self._resent(write, few) if write.attempts > 1 else None
                )
            bits |= write.bit
        for write in writes:
            if not bits & write.past:
                continue
            for other in writes:
                if other.bit & write.past:
                    text = (
                        f"{other} was returned at {now_ms} as a sibling of {write}, which covers it"
                    )
                    self.accuse("I4", key, text, unless=self._resent(other, few))

    def may_return(self, uid: str, at_rest: bool = False) -> bool:
        """Whether a put was resent, so that another dot of it may outlive its replacement.

        Nodes remember the ids of superseded puts and remove such dots when they sync (D5). At rest,
        one can remain only if the id was lost, or a node has reported an eviction.
        """
        write = self.writes.get(uid)
        if write is None or (write.attempts < 2 and not write.needs_put_id):
            return False
        is_id_lost = max(self.evicted_ms, self.loss_ms) >= write.begun_ms
        if at_rest and not is_id_lost and uid not in self.copied_to_removed:
            return False
        return self._cuts or write.ended_ms > self.unheard_ms or self.evicted_ms >= write.begun_ms

    def _resent(self, write: Write, few: bool = False) -> Exemption | None:
        """Return the exemption for a superseded value in a read before the ring is at rest."""
        return Exemption.RESENT_PUT.when(self.may_return(write.uid) or (few and write.attempts > 1))

    def strict_read(
        self, key: bytes, uids: Iterable[str], begun_ms: int, now_ms: int, scope: Scope = LOCAL
    ) -> None:
        """Check that a read from R replicas includes what W replicas had acknowledged (I6), and
        nothing superseded by it (I3 for deletes).
        """
        history = self.of(key)
        uids = list(uids)
        seen = self.seen(key, uids)
        for write in self.missing(key, history.strict, seen):
            if self.must_see(write, scope, begun_ms):
                self.accuse("I6", key, f"{write} is missing from a strict read at {now_ms}")
        for uid in uids:
            returned = self.writes.get(uid)  # a phantom has already been reported
            if returned is not None and returned.bit & history.strictly_past:
                self._check_stale(returned, scope, begun_ms, now_ms)

    def _check_stale(self, write: Write, scope: Scope, begun_ms: int, now_ms: int) -> None:
        history = self.of(write.key)
        for later in history.of(history.strict):
            if write.bit & later.past and self.must_see(later, scope, begun_ms):
                self.accuse(
                    "I3" if later.delete else "I6",
                    write.key,
                    f"a strict read at {now_ms} shows {write}, and {later} covers it",
                    unless=self._resent(write),
                )
                return

    def session_read(
        self, who: str, key: bytes, uids: Iterable[str], before: Seen, now_ms: int
    ) -> None:
        """Check a read through the coordinator that gave this session all of `before` (I6)."""
        for write in self.missing(key, before, self.seen(key, uids)):
            self.accuse(
                "I6",
                key,
                f"{who} has read or written {write} through the same node before, "
                f"and misses it at {now_ms}",
                unless=self._resent(write),  # it had reappeared, and is now hidden
            )

    def set_read(self, key: bytes, elements: Iterable[str], begun_ms: int, now_ms: int) -> None:
        """Check a strict or final read of a set that its clients merge (I8)."""
        present = dict.fromkeys(elements)
        for write in self.of(key).writes:
            if write.status == OK and write.ended_ms < begun_ms and write.uid not in present:
                text = f"the element of {write} is missing at {now_ms}"
                self.accuse("I8", key, text, unless=self.loss_exemption(write))
        tries: dict[str, str] = {}
        for uid in present:
            change = self.writes[uid].change if uid in self.writes else ""
            if change and tries.setdefault(change, uid) != uid:
                self.accuse("I7", key, f"one change counts twice, as {tries[change]} and as {uid}")

    def scanned(
        self,
        due: Iterable[bytes],
        found: Sequence[bytes],
        begun_ms: int,
        now_ms: int,
        scope: Scope = LOCAL,
    ) -> None:
        """Check a finished scan. `due` lists the keys written strictly before it began."""
        seen = dict.fromkeys(found)
        for key in due:
            history = self.of(key)
            known = (x for x in history.of(history.strict) if self.must_see(x, scope, begun_ms))
            if key not in seen and self.requiring_a_value(key, known):
                self.accuse("I6", key, f"a scan from {begun_ms} to {now_ms} misses the key")
        if len(seen) < len(found):
            self.accuse("I6", b"", f"a scan from {begun_ms} to {now_ms} yields a key twice")

    def lone_read(
        self, key: bytes, uids: Sequence[str], last: str, now_ms: int, scope: Scope = LOCAL
    ) -> None:
        """Check a strict read by a key's only writer, whose last write was acknowledged.

        Only its own writes with unknown outcomes may appear as siblings (I4).
        """
        latest = self.writes[last]
        if not self._shares_a_site(latest, scope):
            return  # the client failed over to a site that the write need not have reached
        lost = Exemption.LOST_SITE.when(any(x.scope is UNSENT for x in self.writes_of(key)))
        text = f"the key's only writer last wrote {last}, but reads {uids} at {now_ms}"
        if last not in uids:
            self.accuse("I6", key, text, unless=lost)
        for uid in uids:
            write = self.writes.get(uid)
            if write is None or uid == last or write.status != OK:
                continue
            # After a failover, the last write can follow a read that has missed an earlier one.
            if write.bit & latest.past or self._shares_a_site(write, latest.scope):
                self.accuse("I4", key, text, unless=lost or self._resent(write))

    def covers(self, uids: Sequence[str], write: Write) -> bool:
        """Whether a disk that holds these values has, or once had, that write."""
        accounted = self.seen(write.key, uids) | bits_of(self.removals(write.key))
        return bool(uids) and bool(write.bit & (accounted | self.of(write.key).perhaps))

    def on_disks(self, write: Write, w: int, disks: Sequence[str]) -> None:
        """Check the disks that hold a write just before it is acknowledged at `w` (I12)."""
        if len(disks) < w:
            self.accuse("I12", write.key, f"{write} acknowledged at w={w}, only on {list(disks)}")

    # --- at rest --------------------------------------------------------------------------------

    def at_rest(
        self,
        key: bytes,
        answers: Mapping[str, Sequence[str]],
        held: Sequence[str],
        rows: Mapping[str, Sequence[str]] | None = None,
    ) -> None:
        """Run the exact check on one key.

        `answers` has the values returned by a read of all replicas through a node, and `rows` those
        in each replica's own row, even if expired. `held` has the uid of every value or tombstone
        that a replica holds.
        """
        rows = rows or {}
        both = {**answers, **rows}
        shown = list(dict.fromkeys(uid for uids in both.values() for uid in uids))
        present = self._present(key, shown, held)
        lost = self.missing(key, bits_of(self.writes_of(key)), bits_of(present))
        self._report_lost(key, lost, present)
        if answers and not any(answers.values()) and not any(x.status == OK for x in lost):
            self.empty_at_rest(key)
        self._nothing_extra(key, shown, present)
        views = {node: [uid for uid in shown if uid in uids] for node, uids in both.items()}
        first = next(iter(views), "")
        expired = {write.uid for write in present if self.may_have_expired(write)}
        for node, view in views.items():
            differing = [uid for uid in shown if (uid in view) != (uid in views[first])]
            # Expired values remain in rows, and nodes are not read at the same moment.
            differing = [uid for uid in differing if uid not in expired]
            exemptions = [self.disagreement_exemption(uid) for uid in differing]
            if exemptions:
                text = f"{node} shows {view}, {first} shows {views[first]}"
                self.accuse("I5", key, text, unless=exemptions[0] if all(exemptions) else None)

    def disagreement_exemption(self, uid: str) -> Exemption | None:
        """Return the exemption that permits only some nodes to return a value at rest, if any.

        Only nodes that remember a resent put as superseded hide its other dot.
        """
        return Exemption.RESENT_PUT.when(self.may_return(uid, at_rest=True))

    def _present(self, key: bytes, shown: Iterable[str], held: Sequence[str]) -> list[Write]:
        present: dict[str, Write] = {}
        for uid in [*shown, *held]:
            write = self.writes.get(uid)
            if write is None or write.key != key:
                self.accuse("I2", key, f"{uid} is present at rest, but was never written")
            elif write.status == FAIL:
                self.accuse("I2", key, f"{write} is present at rest")
            else:
                present[uid] = write
        return list(present.values())

    def _report_lost(self, key: bytes, lost: list[Write], present: list[Write]) -> None:
        for write in lost:
            # A write with an unknown outcome is not promised to survive the loss of a disk.
            if write.status == OK or (write.kept and write.status != FAIL and self.loss_ms < 0):
                text = f"{write} is lost; at rest: {', '.join(map(repr, present)) or 'nothing'}"
                self.accuse("I1", key, text, unless=self.loss_exemption(write))

    def empty_at_rest(self, key: bytes) -> None:
        """Check a key that has no value, even if none of its writes is required by itself (I1)."""
        acknowledged = (write for write in self.writes_of(key) if write.status == OK)
        if due := self.requiring_a_value(key, acknowledged):
            exemptions = [self.loss_exemption(write) for write in due]
            text = f"the key has no value at rest, but {due[-1]} was acknowledged"
            self.accuse("I1", key, text, unless=exemptions[0] if all(exemptions) else None)

    def _nothing_extra(self, key: bytes, shown: Iterable[str], present: list[Write]) -> None:
        applied = [*present, *(write for write in self.of(key).writes if write.status == OK)]
        covered = 0
        for write in applied:
            covered |= write.past
        for uid in shown:
            returned = self.writes.get(uid)
            if returned is None or not returned.bit & covered:
                continue
            later = [write for write in applied if returned.bit & write.past]
            # An overwrite that is still in progress may replace, in its next round, a concurrent
            # write that replaced its previous round.
            later = [x for x in later if x in present or x.begun_ms > returned.last_round_ms]
            if not later:
                continue
            # A write that may be absent exposes what it covered.
            durable = [
                write for write in later if write in present or not self.loss_exemption(write)
            ]
            other = (durable or later)[0]
            resent = Exemption.RESENT_PUT.when(self.may_return(uid, at_rest=True))
            self.accuse(
                "I3" if other.delete else "I4",
                key,
                f"{returned} is shown at rest; {other} covers it",
                unless=resent if durable else self.loss_exemption(other),
            )

    def rows_at_rest(self, owned: Mapping[str, Mapping[str, Mapping[bytes, bytes]]]) -> None:
        """Check that replicas have identical rows (I5): partition -> replica -> key -> row."""
        for partition, replicas in owned.items():
            names = list(replicas)
            for name in names[1:]:
                mine, theirs = replicas[names[0]], replicas[name]
                if mine == theirs:
                    continue
                for key in sorted({**mine, **theirs}):
                    if mine.get(key) != theirs.get(key):
                        self.accuse(
                            "I5",
                            key,
                            f"partition {partition}: {names[0]} and {name} hold different rows",
                        )

    def strays_at_rest(self, strays: Mapping[str, Iterable[bytes]]) -> None:
        """Check that no node has object rows of partitions that it does not own (I5)."""
        for node, keys in strays.items():
            for key in keys:
                self.accuse("I5", key, f"{node} holds a row for which it is not a replica")

    def hints_at_rest(self, hints: Mapping[str, int]) -> None:
        """Check that all hints have been delivered (I9)."""
        for node, count in hints.items():
            if count:
                self.accuse("I9", b"", f"{node} still keeps {count} hints")


def uid_of(payload: bytes) -> str:
    """Return the write id in a value, found between the codec byte and the first newline."""
    return payload[1:].split(b"\n", 1)[0].decode(errors="replace")
