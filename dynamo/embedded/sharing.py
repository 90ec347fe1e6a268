"""Coordinates the processes that share the ring at a path.

    ring.run/lock        held briefly while a user opens, closes or changes the ring
    ring.run/users       identifies a pipe (see `pipes`). Each user holds its write end. Each node
                         has the read end as stdin, and stops at EOF
    ring.run/users.lock  each user holds a shared lock, so an exclusive one finds the last user
    ring.run/now         the layout of the running ring

No cleanup is needed: the kernel releases locks and pipes even after kill -9, and unlocked files are
recognized as stale. Other accounts cannot access these files.
"""

from __future__ import annotations

import json
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any

from dynamo.embedded import pipes
from dynamo.embedded.held_descriptor import HeldDescriptor
from dynamo.embedded.layout import HOST, NodeEntry
from dynamo.embedded.pidfile import PidFile, lock, until
from dynamo.embedded.processes import START_S, STOP_S, NodeFailed
from dynamo.osutil.file_owners import acting_as, check_links, check_may_write, owner_of

with suppress(ImportError):  # Windows can import this module, but runs no node
    import fcntl

# The process that opens a ring holds the lock until the nodes are serving.
LOCK_S = START_S + STOP_S

# The directories whose lock this thread holds, through any `RingLease`.
_thread_state = threading.local()


class RingLease:
    """One user's hold on a ring. Threads can share it, but a forked child needs its own."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._folder = path / "ring.run"
        self._owner = owner_of(path)
        check_links(self._folder)
        with acting_as(self._owner):
            check_may_write(path)
            self._folder.mkdir(mode=0o700, exist_ok=True)
        self._folder_inode = self._folder.stat().st_ino
        self._thread_lock = threading.RLock()
        self._lock_depth = 0
        self._write_end = HeldDescriptor()  # the pipe's write end
        self._user_lock = HeldDescriptor()
        self._holder_list = HeldDescriptor()  # the locked holder list (see `pipes`)
        self._read_end = HeldDescriptor()  # the read end, on a file system without named pipes
        self._exclusive_lock = HeldDescriptor()  # the exclusive lock file, on such a file system
        self._seen_version: tuple[int, int] | None = None
        self.is_owner = False  # of a temporary ring, which ends with its owner despite other users

    @contextmanager
    def locked(self, seconds: float = LOCK_S) -> Iterator[None]:
        """Hold the ring's lock, excluding other users and threads. Reentrant. Raises NodeFailed.

        Meanwhile, root creates files as the owner of the directory.
        """
        if not self._thread_lock.acquire(timeout=seconds):
            raise self._busy(seconds)
        try:
            self._lock_depth += 1
            file_lock = self._file_lock(seconds) if self._lock_depth == 1 else nullcontext()
            with acting_as(self._owner), file_lock:
                yield
        finally:
            self._lock_depth -= 1
            self._thread_lock.release()

    @contextmanager
    def _file_lock(self, seconds: float) -> Iterator[None]:
        held: set[Path] = _thread_state.__dict__.setdefault("held", set())
        if self._folder in held:
            # The garbage collector is closing one Ring while this thread holds the lock for
            # another.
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
            f"the ring at {self._path} is locked: another process or thread has been opening, "
            f"closing or changing it for {seconds:g} s"
        )

    # --- users ------------------------------------------------------------------------------------

    def join(self) -> bool:
        """Join the existing users. Return False if there are none. Raises NodeFailed."""
        try:
            nodes = [PidFile(file).pid for file in self._path.glob("*/node.pid")]
            file, holder_list = pipes.find(self._folder / "users", filter(None, nodes))
        except OSError:
            return False
        except pipes.HoldersNotVisible:
            raise NodeFailed(
                f"the ring at {self._path} is in use by processes that cannot be seen from here, "
                "probably in another container: use dynamo.connect with the ring's URL"
            ) from None
        # Check the lock after opening the pipe. A user releases its lock before its write end, so
        # any user seen now was present at the open, and the nodes have not seen EOF.
        self._write_end, self._holder_list = HeldDescriptor(file), HeldDescriptor(holder_list)
        self._user_lock = HeldDescriptor(_open(self._folder / "users.lock"))
        if self.is_last:
            self.leave()
            return False
        lock(self._user_lock.number, fcntl.LOCK_SH)
        return True

    def create(self) -> None:
        """Become the first user, stopping any nodes left from an earlier run. Raises NodeFailed."""
        sole = self._folder / "sole"
        if sole.exists():
            self._lock_exclusively(sole)
        self.stop_nodes()
        try:
            os.mkfifo(self._folder / "users", 0o600)
            self._write_end = HeldDescriptor(pipes.writing_end(self._folder / "users"))
            self._user_lock = HeldDescriptor(_open(self._folder / "users.lock"))
            fcntl.flock(self._user_lock.number, fcntl.LOCK_SH)  # raises if locks are unsupported
            holder_list = pipes.hide(self._write_end.number, self._folder / "users")
            self._holder_list = HeldDescriptor(holder_list)
        except OSError:
            # On a file system without named pipes, the ring can have only one user.
            self._lock_exclusively(sole)
            self._read_end, self._write_end = map(HeldDescriptor, os.pipe())

    def _lock_exclusively(self, file: Path) -> None:
        if not self._exclusive_lock:
            self._exclusive_lock = HeldDescriptor(_open(file))
        if not lock(self._exclusive_lock.number, fcntl.LOCK_EX):
            raise NodeFailed(
                f"the ring at {self._path} is in use, and its file system has no named pipes, "
                "which sharing requires: use dynamo.connect with the ring's URL"
            )

    def open_stdin(self) -> int:
        """Open a read end of the pipe, for a node's stdin."""
        if self._read_end:
            return os.dup(self._read_end.number)
        if self._holder_list:
            return pipes.reading_end(self._write_end.number)
        return os.open(self._folder / "users", os.O_RDONLY | os.O_NONBLOCK)

    @property
    def is_last(self) -> bool:
        """Return whether this is the only user. Check only when leaving: it may drop the shared
        lock."""
        if self._read_end or self.is_owner:
            return True
        return bool(self._write_end) and lock(self._user_lock.number, fcntl.LOCK_EX)

    @property
    def is_removed(self) -> bool:
        """Whether the ring's directory was removed or moved. Another ring may be at its path."""
        file = (self._holder_list or self._write_end).number
        return self.is_moved or (file >= 0 and os.fstat(file).st_nlink == 0)

    @property
    def is_moved(self) -> bool:
        """Whether the path is missing, or leads to another directory than the open one."""
        try:
            return self._folder.stat().st_ino != self._folder_inode
        except OSError:
            return True

    def stop_nodes(self) -> None:
        """Stop every node of the ring and delete the state of this run."""
        self.terminate_nodes()
        for name in ("users", "users.lock", "now"):
            (self._folder / name).unlink(missing_ok=True)

    def terminate_nodes(self) -> None:
        running = [x for x in map(PidFile, self._path.glob("*/node.pid")) if x.runs]
        for process in running:
            process.terminate()
        for process in running:
            process.await_exit(STOP_S)

    def leave(self) -> None:
        """Stop being a user."""
        for file in self._held():
            _unlock(file.number)
        self.abandon()

    def forked(self) -> None:
        """Reset the thread lock in a forked child."""
        self._thread_lock, self._lock_depth = threading.RLock(), 0

    def abandon(self) -> None:
        """Close inherited descriptors without releasing the parent's locks."""
        for file in self._held():
            file.close()
        self._seen_version = None

    def _held(self) -> list[HeldDescriptor]:
        locks = self._user_lock, self._holder_list, self._exclusive_lock
        return [file for file in (*locks, self._write_end, self._read_end) if file]

    # --- the current layout

    def publish(self, layout: dict[str, Any]) -> None:
        """Publish the ring's layout."""
        draft = self._folder / "now.new"
        draft.unlink(missing_ok=True)
        with open(_open(draft), "w", encoding="utf-8") as file:
            file.write(json.dumps(layout) + "\n")
        draft.replace(self._folder / "now")
        self._seen_version = self._version()

    def read_if_changed(self) -> dict[str, Any] | None:
        """Return the ring's layout if another user has changed it since the last call."""
        version = self._version()
        if version == self._seen_version or version is None:
            return None
        layout: dict[str, Any] = json.loads((self._folder / "now").read_text())
        self._seen_version = version
        return layout

    def _version(self) -> tuple[int, int] | None:
        try:
            status = (self._folder / "now").stat()
        except OSError:
            return None
        return status.st_ino, status.st_mtime_ns


def members(path: Path) -> dict[str, str]:
    """The client address of each member of the ring at `path`; empty if it is not running."""
    try:
        layout = json.loads((path / "ring.run" / "now").read_text("utf-8"))
    except OSError, ValueError:
        return {}
    entries = [NodeEntry(*entry) for entry in layout["places"]]
    return {x.name: f"{HOST}:{x.client_port}" for x in entries if x.name in layout["nodes"]}


def _open(path: Path) -> int:
    return os.open(path, os.O_RDWR | os.O_CREAT, 0o600)


def _unlock(file: int) -> None:
    """Unlock explicitly. Closing is not enough while a forked child has the file open."""
    with suppress(OSError):
        fcntl.flock(file, fcntl.LOCK_UN)
