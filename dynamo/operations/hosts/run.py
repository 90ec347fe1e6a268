"""What all runs share: their options, their output, and the loop over their steps."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass, field
from typing import Protocol, Self

from dynamo.admin.consequences import Risk
from dynamo.admin.progress import ProgressCallback
from dynamo.operations.hosts.lock import HostLock, describe_run
from dynamo.operations.hosts.model import Kind, Step
from dynamo.operations.hosts.ring import Ring
from dynamo.operations.hosts.ssh import Connections
from dynamo.operations.hosts.wheels import DependencyChange

HEALTH_S = 30.0  # the wait for a ring that should be healthy already
CHECKS = (Kind.CHECK_HEALTH, Kind.TRY_WHEEL, Kind.CHECK_FILES, Kind.CHECK_QUORUM)


class Reporter(Protocol):
    """The user interface of a run."""

    def say(self, text: str) -> None: ...

    def warn(self, risk: Risk) -> None: ...

    def accept_risk(self, risk: Risk) -> None:
        """May raise Refused to cancel the run."""

    def ask_password(self, login: str) -> str | None:
        """Return the password for sudo, or None if nobody can be asked."""

    def progress(self) -> AbstractContextManager[ProgressCallback]: ...

    def waiting(self) -> ProgressCallback:
        """Return a callback for the reasons why the ring is not healthy yet."""


@dataclass(frozen=True)
class Options:
    action: str
    users: Sequence[str]  # see `Connections`
    skipped: Sequence[str] = ()
    dry_run: bool = False


@dataclass
class Outcome:
    """The steps of a run, which a dry run has not performed, and what they have found."""

    steps: list[Step] = field(default_factory=list)
    needs_restart: list[str] = field(default_factory=list)  # running nodes whose files have changed
    dependencies: dict[str, list[DependencyChange]] = field(default_factory=dict)  # by host
    backup: str | None = None


class Run:
    """The connections and locks of a run, which end when it is closed."""

    def __init__(self, options: Options, ring: Ring, reporter: Reporter) -> None:
        self.options, self.ring, self.reporter = options, ring, reporter
        self.outcome = Outcome()
        self.hosts = Connections(options.users, reporter.ask_password)
        self._owner = describe_run(options.action)
        self._locks: list[HostLock] = []
        self._open = ExitStack()
        self._open.callback(self.hosts.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._open.close()

    def lock(self, hosts: Iterable[str]) -> None:
        """Exclude other runs from these hosts. Raises HostRefused if one is in progress."""
        for host in hosts:
            lock = HostLock(self.hosts.to(host), self._owner)
            self._open.callback(lock.close)
            lock.acquire()
            self._locks.append(lock)

    def check_locks(self) -> None:
        """Raise HostError if a lock has ended, so that another run may have begun."""
        for lock in self._locks:
            lock.check()

    def check_health(self, _: Step) -> None:
        self.ring.await_health(HEALTH_S, self.reporter.waiting())

    def perform(
        self,
        steps: Sequence[Step],
        handlers: Mapping[Kind, Callable[[Step], None]],
        checks: Sequence[Kind] = CHECKS,
    ) -> None:
        """Perform the steps until one fails. A dry run performs only `checks`."""
        self.outcome.steps += steps
        for step in steps:
            if step.kind in checks or not self.options.dry_run:
                handlers[step.kind](step)
