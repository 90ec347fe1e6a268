"""The steps that calls consist of.

A call is a generator that waits wherever it sends a request, because other callers may act, and
time may pass, before that request arrives. It then receives a `Request`.
"""

from dataclasses import dataclass, field, replace
from typing import NamedTuple

from tests.shared_keys.model.key import Key, Read, Version, tick, with_past
from tests.shared_keys.model.reads import AWAITED, OWN, Caller, Use

READ, WRITE, ANY = "read", "write", "read or write"


class Mismatch(AssertionError):
    """The client has done something that the manual does not allow."""


class Raises(Exception):
    """The call raises the error with this name. A `ConflictError` comes with its `Read`."""


def require(condition, rule):
    if not condition:
        raise Mismatch(rule)


class Request(NamedTuple):
    """What became of one request of a call."""

    is_stored: bool
    is_timed_out: bool  # the caller does not learn whether it was stored
    is_final: bool  # the call sends no further request
    is_late: bool  # most of the call's timeout has passed
    is_forced: bool  # it asks to be stored even if the key has changed


@dataclass
class Steps:
    """The state of one call, and the options of its bucket handle."""

    key: Key
    caller: Caller
    merge: object = None
    write_back: bool | None = None
    plain_writes: bool = False
    began: int = field(default_factory=tick)
    gives_up_with: tuple = ()  # the errors that it may raise once it is late
    after_write: Read | None = None  # the key after its last acknowledged write

    def look(self):
        if (yield READ).is_timed_out:
            raise Raises("QuorumTimeout")
        return self.key.read()

    def write(self, is_allowed=lambda request: True):
        """Send a write, which the ring stores exactly if it is allowed. None permits either."""
        request = yield WRITE
        if request.is_timed_out and not request.is_stored:
            raise Raises("QuorumTimeout")
        allowed = is_allowed(request)
        require(allowed in (None, request.is_stored), f"is_stored must be {allowed}")
        return request

    def write_if_unchanged(self, read, may_force=False):
        def is_allowed(request):
            require(not request.is_forced or (may_force and request.is_late), "it must not force")
            return request.is_forced or self.key.is_unchanged(read)

        return self.write(is_allowed)

    def overwrite(self, read, is_based=False):
        """Send a later round of a plain put. Return its request, and the read that it replaces.

        Unless it is based on the siblings in `read`, it may also replace a newer, only value.
        """

        def is_optional(request):
            is_changed = read.writes != self.key.writes
            return is_changed and not (is_based or request.is_forced or self.key.read().live[1:])

        def is_allowed(request):
            require(not request.is_forced or request.is_late, "it must not force")
            if is_optional(request):
                return None
            return request.is_forced or read.writes == self.key.writes

        request = yield from self.write(is_allowed)
        return request, self.key.read() if request.is_stored and is_optional(request) else read

    def write_beside_others(self, read):
        """A rewrite needs the newest value that it has read, and must not undo a delete."""

        def is_allowed(request):
            is_deleted = any(x.value is None for x in self.key.versions - read.versions)
            return read.live[0] in self.key.versions and not is_deleted

        return self.write(is_allowed)

    def unknown_outcomes(self, read=()):
        """A put replaces its caller's timed-out puts, if it has read what they depend on."""
        outcomes, seen = self.caller.scope.unknown_outcomes, with_past(read)
        return {version for version, basis in outcomes.items() if basis <= seen}

    def store(self, request, version, replaced, basis=None):
        """Return the key's values if the write has left siblings, and otherwise []."""
        self.key.write(version, replaced)
        if request.is_timed_out:
            self.caller.scope.unknown_outcomes[version] = {*(replaced if basis is None else basis)}
            raise Raises("QuorumTimeout")
        read = self.after_write = self.key.read()
        return [] if read.live in ([], [version]) else read.values

    def store_merged(self, request, read, value, expiry):
        """A merged value is no newer than the newest value that it merges."""
        if request.is_stored:
            self.store(
                request, version := Version(value, expiry, read.live[0].order), read.versions
            )
            self.count_write(version)

    def replace_only_sibling(self, version, ttl):
        """Write a late plain put again. If that is stored, return the copy and its siblings."""
        read = self.key.read()
        request = yield from self.write_if_unchanged(read)
        if not request.is_stored and not request.is_final:
            request = yield from self.write_beside_others(read._replace(live=[version]))
        order = version.order if request.is_forced else tick()
        copy = Version(version.value, self.key.new_expiry(ttl), order, is_plain=True)
        return request.is_stored and (copy, self.store(request, copy, read.versions))

    def merged(self, read):
        """Return the key's one value, or None."""
        if len(read.live) > 1 and self.merge:
            return self.merge(read.values)
        if read.is_conflict:
            raise Raises("ConflictError", read)
        return read.values[0] if read.live else None

    def count_read(self, read):
        """A read that began before the caller's last write ended does not follow that write."""
        use = self.caller.last
        if not use.is_write or self.began > use.ended:
            use = Use(read.versions, OWN)
        self.caller.remember(replace(use, reader=min(use.reader, AWAITED)), True)
        return read

    def count_write(self, version, reader=OWN, is_read=True):
        """The caller's next put replaces this write, but none of its siblings."""
        is_alone = self.key.read().live in ([], [version])
        versions = frozenset(self.key.versions if is_alone else [version])
        self.caller.remember(Use(versions, reader, True), is_read)

    def count_put_after_read(self, version, reader, shared_puts):
        self.count_write(version, reader)
        shared_puts |= self.caller.last.versions

    def count_plain_write(self, version):
        if self.key.read().live in ([], [version]):
            self.count_write(version, self.caller.last.reader, is_read=False)

    def count_write_without_read(self, version):
        """`add` does not change whether the caller has read the key."""
        if self.caller.has_read():
            self.count_put_after_read(version, self.caller.reader, self.caller.shared_puts())
        else:
            self.count_plain_write(version)
