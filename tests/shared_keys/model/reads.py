"""Whose reads count: the versions that a caller's next put replaces."""

from dataclasses import dataclass, field
from math import inf

from tests.shared_keys.model.key import tick

OWN_READ_SECONDS = 30


@dataclass
class Use:
    """A caller's last read or write, and the versions that its next put would replace."""

    versions: frozenset = frozenset()
    has_read: bool = False  # otherwise its next put is a plain put
    is_inherited: bool = False  # the read was another thread's
    is_write: bool = False
    at: float = -inf
    ended: int = field(default_factory=tick)


@dataclass
class Scope:
    """A request, a session, or all other threads and tasks of one client."""

    latest: Use = field(default_factory=Use)
    has_read: bool = False
    own_puts: set = field(default_factory=set)  # acknowledged, by callers that share one read
    unknown_outcomes: set = field(default_factory=set)
    uses: dict = field(default_factory=dict)  # the last of each caller

    def forget(self):
        self.latest, self.has_read, self.own_puts, self.uses = Use(), False, set(), {}


@dataclass(eq=False)
class Caller:
    """A thread or task. All those in one request or session are one caller."""

    scope: Scope
    is_thread: bool

    @property
    def last(self):
        return self.scope.uses.get(self) or Use()

    @property
    def shares_its_read(self):
        return not self.is_thread or not self.last.has_read or self.last.is_inherited

    def basis(self, now):
        """Return whether a put is based on a read, and the versions that it would replace."""
        use, has_read = self.last, self.last.has_read
        if self.is_thread and now - use.at >= OWN_READ_SECONDS:
            use, has_read = self.scope.latest, self.scope.has_read
        own_puts = self.scope.own_puts if has_read and self.shares_its_read else set()
        return has_read, use.versions | own_puts

    def remember(self, use):
        self.scope.uses[self] = self.scope.latest = use
        self.scope.has_read |= use.has_read
