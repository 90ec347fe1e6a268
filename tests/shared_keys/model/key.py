"""The versions of one key, and their expiry. Times are in seconds."""

from dataclasses import dataclass, field
from itertools import count
from math import inf
from typing import NamedTuple

tick = count().__next__  # orders events


class Expiry(NamedTuple):
    at: float = inf
    is_default: bool = False  # it comes from the bucket's default TTL


@dataclass(eq=False)
class Version:
    """One write. A delete has no value."""

    value: object
    expiry: Expiry = field(default_factory=Expiry)
    order: int = field(default_factory=tick)  # the highest is the newest
    touch: int = 0  # the number of its last touch among those of the key
    is_plain: bool = False  # it does not depend on a read
    is_extra: bool = False  # a plain put has added it to siblings that it had not read
    past: frozenset = frozenset()  # the versions that it has replaced, directly or not
    additions: frozenset = frozenset()  # of a set: each element, and when it was added


def with_past(versions):
    return frozenset(versions).union(*(version.past for version in versions))


class Read(NamedTuple):
    """A key at one moment. As a context, it stands for `versions`."""

    versions: frozenset
    live: list  # the versions that have a value, newest first
    writes: int
    touches: int
    expiries: dict  # of the versions in `live`, which a later touch may change
    at: float

    @property
    def values(self):
        return [version.value for version in self.live]

    @property
    def is_conflict(self):
        """Siblings that are all plain puts of the same value read as one value."""
        are_identical = all(x.is_plain and x.value == self.live[0].value for x in self.live)
        return len(self.live) > 1 and not are_identical

    @property
    def expires_at(self):
        return max((self.expiries[version].at for version in self.live), default=inf)


@dataclass
class Key:
    """The versions that no write has replaced, and the properties of their bucket."""

    last_write_wins: bool = False
    default_ttl: float | None = None
    now: float = 0.0
    versions: set = field(default_factory=set)
    writes: int = 0
    touches: int = 0

    def read(self):
        live = [x for x in self.versions if x.value is not None and x.expiry.at > self.now]
        live.sort(key=lambda version: -version.order)
        expiries = {version: version.expiry for version in live}
        return Read(frozenset(self.versions), live, self.writes, self.touches, expiries, self.now)

    def is_unchanged(self, read):
        return (read.writes, read.touches) == (self.writes, self.touches)

    def touch(self, expiry):
        """A touch adds no version, so whatever replaces a value also removes its touches."""
        self.touches += 1
        for version in self.read().live:
            version.expiry, version.touch = expiry, self.touches

    def write(self, version, replaced):
        version.past = with_past(self.versions if self.last_write_wins else replaced)
        self.versions = {version} | (set() if self.last_write_wins else self.versions - replaced)
        self.writes += 1

    def new_expiry(self, ttl):
        """A write without a TTL has the bucket's default."""
        if ttl is None and self.default_ttl is not None:
            return Expiry(self.now + self.default_ttl, is_default=True)
        return Expiry(self.now + (ttl or inf))

    def kept_expiry(self, read):
        """A rewrite expires with the last value that it has read, but renews a default TTL.

        It follows a later touch of those values.
        """

        def latest(expiries, at):
            return max(Expiry(at + self.default_ttl, True) if x.is_default else x for x in expiries)

        remaining = [version for version in self.read().live if version in read.live]
        if touched := [x for x in self.versions & read.versions if x.touch > read.touches]:
            return latest([x.expiry for x in touched + remaining], self.now)
        expiries = [read.expiries[version] for version in read.live]
        if expiries and not (expiry := latest(expiries, read.at)).is_default:
            return expiry
        if remaining:
            return latest([version.expiry for version in remaining], self.now)
        return self.new_expiry(None)
