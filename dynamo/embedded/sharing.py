"""How processes of one user share the ring at a path: who uses it, who goes last, what it is now.

    ring.run/lock    held by whoever opens, closes or changes the ring; for moments
    ring.run/users   leads to a pipe. Every user holds its writing end open and a shared lock on it;
                     every node has its reading end as stdin, and stops when that ends, with the
                     last user (see `pipes`)
    ring.run/now     what the ring is made of while it runs, for those that come later

Nothing of this has to be cleaned up: locks and ends of pipes go with their processes, also after
kill -9, and files without them are of a run that is over. They are closed to other users of the
machine.
"""

from __future__ import annotations

import fcntl
import json
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any

from dynamo.embedded import pipes
from dynamo.embedded.pidfile import PidFile, lock, until
from dynamo.embedded.processes import START_S, STOP_S, NodeFailed
from dynamo.embedded.shape import HOST, Place

# Whoever opens a ring holds the lock until its nodes serve.
LOCK_S = START_S + STOP_S

# The directories whose lock this thread holds, through whatever object.
_mine = threading.local()


class Share:
    """The part of one user. Threads may share it; a fork needs one of its own."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._folder = path / "ring.run"
        self._folder.mkdir(mode=0o700, exist_ok=True)
        self._turn = threading.RLock()
        self._turns = 0
        self._user = -1  # the writing end
        self._seat = -1  # the file that leads others to it
        self._ear = -1  # the reading end, where a pipe can have no name
        self._sole = -1  # a locked file, there
        self._seen: tuple[int, int] | None = None

    @contextmanager
    def alone(self, seconds: float = LOCK_S) -> Iterator[None]:
        """Nobody else opens, closes or changes the ring in this block. Raises NodeFailed.

        Threads that share this object take turns, and a thread may be in such a block already.
        """
        if not self._turn.acquire(timeout=seconds):
            raise self._busy(seconds)
        try:
            self._turns += 1
            with self._locked(seconds) if self._turns == 1 else nullcontext():
                yield
        finally:
            self._turns -= 1
            self._turn.release()

    @contextmanager
    def _locked(self, seconds: float) -> Iterator[None]:
        held: set[Path] = _mine.__dict__.setdefault("held", set())
        if self._folder in held:
            # The garbage collector ends one use of the ring while this thread begins another.
            raise self._busy(0)
        file = _open(self._folder / "lock")
        try:
            if not until(lambda: lock(file, fcntl.LOCK_EX), seconds):
                raise self._busy(seconds)
            held.add(self._folder)
            yield
        finally:
            held.discard(self._folder)
            _unlock(file)
            os.close(file)

    def _busy(self, seconds: float) -> NodeFailed:
        return NodeFailed(
            f"the ring at {self._path} has been opened, closed or changed by somebody else for "
            f"{seconds:g} s"
        )

    # --- users ------------------------------------------------------------------------------------

    def join(self) -> bool:
        """Become one more user; False if there is none. Raises NodeFailed."""
        try:
            nodes = [PidFile(file).pid for file in self._path.glob("*/node.pid")]
            file, seat = pipes.find(self._folder / "users", filter(None, nodes))
        except OSError:
            return False
        except pipes.OutOfReach:
            raise NodeFailed(
                f"the ring at {self._path} is in use by processes that cannot be seen from here, "
                "as those of another container: give this one the url of the ring for "
                "dynamo.connect"
            ) from None
        # In this order: a user's lock goes before its end of the pipe does. So whoever is seen here
        # was there when this end was opened, and the nodes have never been without a user.
        if lock(file, fcntl.LOCK_EX):
            for opened in (file, seat):
                if opened >= 0:
                    os.close(opened)
            return False
        lock(file, fcntl.LOCK_SH)
        self._user, self._seat = file, seat
        return True

    def found(self) -> None:
        """Become the first user. What is left of an earlier run ends. Raises NodeFailed."""
        sole = self._folder / "sole"
        if sole.exists():
            self._be_sole(sole)
        self.end()
        try:
            os.mkfifo(self._folder / "users", 0o600)
            self._user = pipes.writing_end(self._folder / "users")
            fcntl.flock(self._user, fcntl.LOCK_SH)
            self._seat = pipes.hide(self._user, self._folder / "users")
        except OSError:
            # Not every file system has named pipes: there a ring is of one user.
            self._be_sole(sole)
            self._ear, self._user = os.pipe()

    def _be_sole(self, file: Path) -> None:
        if self._sole < 0:
            self._sole = _open(file)
        if not lock(self._sole, fcntl.LOCK_EX):
            raise NodeFailed(
                f"the ring at {self._path} is in use, and its file system has no named pipes, by "
                "which others could join: give them the url of the ring for dynamo.connect"
            )

    def lifeline(self) -> int:
        """A reading end, for a node."""
        if self._ear >= 0:
            return os.dup(self._ear)
        if self._seat >= 0:
            return pipes.reading_end(self._user)
        return os.open(self._folder / "users", os.O_RDONLY | os.O_NONBLOCK)

    @property
    def is_last(self) -> bool:
        """Whether nobody else uses the ring. Only for a user that leaves: its lock may be gone."""
        return self._user >= 0 and lock(self._user, fcntl.LOCK_EX)

    def end(self) -> None:
        """Stop every node of the ring, whoever has started it, and forget who used it."""
        running = [x for x in map(PidFile, self._path.glob("*/node.pid")) if x.runs]
        for process in running:
            process.terminate()
        for process in running:
            process.end(STOP_S)
        for name in ("users", "now"):
            (self._folder / name).unlink(missing_ok=True)

    def leave(self) -> None:
        """Be no user any more."""
        for file in self._held():
            _unlock(file)
        self.abandon()

    def forked(self) -> None:
        """In the child of a fork: another thread of the parent may have had its turn."""
        self._turn, self._turns = threading.RLock(), 0

    def abandon(self) -> None:
        """Close what a fork has inherited, and leave the parent a user."""
        for file in self._held():
            os.close(file)
        self._user = self._seat = self._ear = self._sole = -1
        self._seen = None

    def _held(self) -> list[int]:
        return [file for file in (self._user, self._seat, self._ear, self._sole) if file >= 0]

    # --- what the ring is now ---------------------------------------------------------------------

    def tell(self, now: dict[str, Any]) -> None:
        """Write down what the ring is made of."""
        draft = self._folder / "now.new"
        draft.unlink(missing_ok=True)
        with open(_open(draft), "w", encoding="utf-8") as file:
            file.write(json.dumps(now) + "\n")
        draft.replace(self._folder / "now")
        self._seen = self._version()

    def news(self) -> dict[str, Any] | None:
        """What the ring is made of, if somebody else has changed it since the last look."""
        version = self._version()
        if version == self._seen or version is None:
            return None
        found: dict[str, Any] = json.loads((self._folder / "now").read_text())
        self._seen = version
        return found

    def _version(self) -> tuple[int, int] | None:
        try:
            found = (self._folder / "now").stat()
        except OSError:
            return None
        return found.st_ino, found.st_mtime_ns


def members(path: Path) -> dict[str, str]:
    """The client address of each member of the ring at `path`; empty if it is not running."""
    try:
        now = json.loads((path / "ring.run" / "now").read_text("utf-8"))
    except (OSError, ValueError):
        return {}
    places = [Place(*place) for place in now["places"]]
    return {x.name: f"{HOST}:{x.client_port}" for x in places if x.name in now["nodes"]}


def _open(path: Path) -> int:
    return os.open(path, os.O_RDWR | os.O_CREAT, 0o600)


def _unlock(file: int) -> None:
    """In so many words: a fork may hold the same open file, and closing it here would not do."""
    with suppress(OSError):
        fcntl.flock(file, fcntl.LOCK_UN)
