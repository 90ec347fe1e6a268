"""Whose reads count: the versions that a caller's next put replaces."""

from dataclasses import dataclass, field, replace

from tests.shared_keys.model.key import tick

# Who has read the key: the caller itself, a task that it has awaited or only created, or neither.
OWN, AWAITED, CREATED, NONE = range(4)


@dataclass(frozen=True)
class Use:
    """A caller's last read or write, and the versions that its next put would replace."""

    versions: frozenset = frozenset()
    reader: int = NONE
    is_write: bool = False
    ended: int = field(default_factory=tick)


@dataclass
class Scope:
    """A request, a session, or all other threads and tasks of one client."""

    latest: Use = field(default_factory=Use)
    latest_callers: tuple = ()  # the caller of `latest`, and its parent
    has_read: bool = False
    own_puts: set = field(default_factory=set)  # acknowledged, and based on `latest`
    unknown_outcomes: dict = field(default_factory=dict)  # the versions that each depends on
    uses: dict = field(default_factory=dict)  # the last of each caller

    def forget(self):
        self.latest, self.has_read, self.own_puts, self.uses = Use(), False, set(), {}


@dataclass(eq=False)
class Caller:
    """A thread or task. All those in one request or session are one caller."""

    scope: Scope
    is_thread: bool
    parent: Caller | None = None  # the task that has created it
    is_awaited: bool = False  # by its parent, before it finishes
    created: int = field(default_factory=tick)
    own_puts: set = field(default_factory=set)  # acknowledged, and based on this caller's read

    @property
    def last(self):
        return self.scope.uses.get(self) or Use()

    @property
    def lender(self):
        """The caller whose read this one's put uses. None stands for any caller of the scope."""
        return next((x for x in (self, self.parent) if x and x.last.reader != NONE), None)

    @property
    def reader(self):
        """The `Use.reader` of this caller's next put after a read."""
        return self.last.reader if self.is_thread else OWN

    def shared_puts(self):
        """Return the other puts that the next put replaces, and to which it is added."""
        if self.is_thread and self.last.reader == OWN:
            return set()
        puts = (self.lender or self.scope).own_puts
        if self.is_thread and self.last.reader == NONE:
            puts |= self.last.versions
        return puts

    def has_read(self):
        return bool(self.lender) or (self.is_thread and self.scope.has_read)

    def basis(self):
        """Return the versions that a put after a read would replace."""
        lender, latest = self.lender, self.scope.latest
        if not self.has_read():
            return self.last.versions if self in self.scope.uses else latest.versions
        use = lender.last if lender else latest
        if lender in self.scope.latest_callers:
            is_concurrent = lender is not self and latest.ended > self.created
            use = latest if is_concurrent or use.reader == CREATED else use
        return use.versions | self.shared_puts()

    def remember(self, use, is_read):
        self.scope.uses[self] = self.scope.latest = use
        self.scope.latest_callers = (self, self.parent) if self.parent else (self,)
        self.scope.has_read |= is_read

    def finish(self):
        """A task's last use counts for its parent, unless the parent has a better one."""
        use, uses = self.scope.uses.get(self), self.scope.uses
        if not self.parent or not use or (use.reader == NONE and not self.is_awaited):
            return
        use = replace(use, reader=max(use.reader, AWAITED if self.is_awaited else CREATED))
        if held := uses.get(self.parent):
            if held.reader < use.reader == CREATED:
                return
            if held.reader == OWN and held.ended > self.created:
                return
            reader = min(use.reader, max(held.reader, AWAITED))
            use = replace(max(held, use, key=lambda each: each.ended), reader=reader)
        uses[self.parent] = use
