"""The calls that clients have made on one key of a healthy ring, and the rules for their results.

The rules come from the manual, and use only what callers can see. Each value is written once, so it
identifies its write. A write that was rejected is recorded without a value. For a key that holds a
list or a set, the values are its elements.

Each rule yields a description of every violation. A rule assumes nothing about the order of calls
that overlap.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from enum import Enum, auto

from msgspec import Struct
from msgspec.structs import replace

TIMESTAMP_RESOLUTION_S = 0.001


class Scope(Enum):
    """What a write replaces."""

    READ = auto()  # the values that its caller has read
    IF_UNCHANGED = auto()  # the same, but it succeeds only if the key has no others
    CURRENT = auto()  # a plain put: the current value, but possibly no siblings
    ALL = auto()


class Call(Struct, omit_defaults=True, repr_omit_defaults=True):
    """A call that has returned. Its times are from the monotonic clock, which processes share."""

    start: float
    end: float
    key: str = ""
    action: str = ""
    process: str = ""
    scope: Scope | None = None  # None unless it is an acknowledged write
    stored: str | None = None  # None for a delete
    replaced: tuple[str, ...] = ()  # the values that its caller had read
    returned: tuple[str, ...] | None = None  # the values of a read, newest first
    hides_siblings: bool = False  # the read returns only the newest value
    is_rejected: bool = False  # the condition of a write was not met
    is_increment: bool = False
    total: int | None = None  # the count that it returned

    def precedes(self, other: Call) -> bool:
        return self.end < other.start

    def overlaps(self, other: Call) -> bool:
        return not (self.precedes(other) or other.precedes(self))


History = list[Call]
Rule = Callable[[History], Iterator[str]]


def writes(history: History) -> list[Call]:
    return [call for call in history if call.scope is not None]


def reads(history: History) -> list[Call]:
    return [call for call in history if call.returned is not None]


def puts_by_value(history: History) -> dict[str, Call]:
    return {call.stored: call for call in history if call.stored is not None}


def under_last_write_wins(history: History) -> History:
    """Return the history of a bucket in which every unconditional write replaces all values."""
    return [
        replace(call, scope=Scope.ALL) if call.scope in (Scope.READ, Scope.CURRENT) else call
        for call in history
    ]


def may_replace(write: Call, put: Call) -> bool:
    if put.stored in write.replaced:
        return True
    return write.scope in (Scope.CURRENT, Scope.ALL) and not (write is put or write.precedes(put))


def must_replace(write: Call, put: Call) -> bool:
    return put.stored in write.replaced or (write.scope is Scope.ALL and put.precedes(write))


# --- Rules ----------------------------------------------------------------------------------------


def lost_values(history: History) -> Iterator[str]:
    """An acknowledged value disappears only through a call that may replace it."""
    complete_reads = [read for read in reads(history) if not read.hides_siblings]
    for value, put in puts_by_value(history).items():
        replacements = [write for write in writes(history) if may_replace(write, put)]
        for read in complete_reads:
            must_remain = all(read.precedes(write) for write in replacements)
            if put.precedes(read) and must_remain and value not in read.returned:
                yield f"{put} is missing from {read}"


def revived_values(history: History) -> Iterator[str]:
    """A value that was replaced or deleted never returns."""
    for value, put in puts_by_value(history).items():
        replacements = [write for write in writes(history) if must_replace(write, put)]
        for read in reads(history):
            if value in read.returned:
                for write in replacements:
                    if write.precedes(read):
                        yield f"{write} replaced {value!r}, which is in {read}"


def false_siblings(history: History) -> Iterator[str]:
    """A value is never a sibling of its replacement, even before that is acknowledged."""
    puts = puts_by_value(history)
    for read in reads(history):
        siblings = [puts[value] for value in read.returned if value in puts]
        for newer in siblings:
            for older in siblings:
                if must_replace(newer, older):
                    yield f"{newer} replaces {older.stored!r}, but both are in {read}"


def unwritten_values(history: History) -> Iterator[str]:
    """A read returns only values of writes that have begun and are not rejected."""
    puts = puts_by_value(history)
    for read in reads(history):
        for value in read.returned:
            if value not in puts or read.precedes(puts[value]):
                yield f"no write has stored {value!r}, which is in {read}"


def duplicate_values(history: History) -> Iterator[str]:
    """A write is applied once."""
    for read in reads(history):
        if len(set(read.returned)) < len(read.returned):
            yield f"a value is twice in {read}"


def double_winners(history: History) -> Iterator[str]:
    """Of the conditional writes that have read a value, only one succeeds."""
    winners: dict[str, Call] = {}
    for write in history:
        if write.scope is Scope.IF_UNCHANGED:
            for value in write.replaced:
                if winners.setdefault(value, write) is not write:
                    yield f"both {winners[value]} and {write} replaced {value!r}"


def wrong_totals(history: History) -> Iterator[str]:
    """A count has each earlier increment once and no later one. No two increments return it."""
    increments = [call for call in history if call.is_increment]
    for call in history:
        if call.total is not None:
            least = sum(other is call or other.precedes(call) for other in increments)
            most = sum(not call.precedes(other) for other in increments)
            if not least <= call.total <= most:
                yield f"the total must be from {least} to {most} in {call}"
    for total, count in Counter(call.total for call in increments).items():
        if total is not None and count > 1:
            yield f"{count} increments returned {total}"


def unexpected_siblings(history: History) -> Iterator[str]:
    """Last write wins leaves one value. So do plain puts alone, and conditional writes alone."""
    for read in reads(history):
        if len(read.returned) > 1:
            yield f"there are siblings in {read}"


def stale_reads(history: History) -> Iterator[str]:
    """Without deletes, the newest value is no older than a put that preceded the read."""
    puts = puts_by_value(history)
    for read in reads(history):
        earlier = [put for put in puts.values() if put.precedes(read)]
        if not earlier:
            continue
        latest = max(earlier, key=lambda put: put.start)
        newest = puts.get(read.returned[0]) if read.returned else None
        if newest is None or newest.end + TIMESTAMP_RESOLUTION_S < latest.start:
            yield f"{read} is older than {latest}"


GENERAL_RULES: tuple[Rule, ...] = (
    lost_values,
    revived_values,
    false_siblings,
    unwritten_values,
    duplicate_values,
    double_winners,
    wrong_totals,
)


def violations(history: History, rules: Iterable[Rule]) -> dict[Rule, str]:
    """Return the first violation of each rule that the history breaks."""
    return {rule: text for rule in rules if (text := next(rule(history), None))}


def contended_writes(history: History) -> int:
    """Count the writes that overlap a write of another process."""
    changes = [call for call in history if call.scope is not None or call.is_increment]
    return sum(
        any(call.overlaps(other) and call.process != other.process for other in changes)
        for call in changes
    )
