"""Hides the interfaces that macOS lacks from Python processes with this directory on their path.

It also provides F_FULLFSYNC, and logs each sync to the file that SYNC_LOG names. As on macOS,
`poll` does not report the end of a named pipe.
"""

import errno
import fcntl
import os
import select
import socket
import stat
import sys
import time

HIDDEN = ("/proc/", "/sys/", "/dev/shm/")
F_FULLFSYNC = 51
real_fcntl, real_fsync, real_socketpair = fcntl.fcntl, os.fsync, socket.socketpair


def check(path):
    if isinstance(path, str | bytes | os.PathLike) and f"{os.fsdecode(path)}/".startswith(HIDDEN):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)


def audit(event, arguments):
    if event in ("open", "os.listdir", "os.scandir", "os.mkdir"):
        check(arguments[0])


class Checked:
    """Wraps a function that takes a path and raises no audit event."""

    def __init__(self, function):
        self._function = function

    def __call__(self, path, *args, **kwargs):
        check(path)
        return self._function(path, *args, **kwargs)


def sync(descriptor, kind="partial"):
    if log := os.environ.get("SYNC_LOG"):
        with open(log, "a") as file:
            print(kind, file=file)
    real_fsync(descriptor)


def control(descriptor, command, *args):
    if command == F_FULLFSYNC:
        return sync(descriptor, "full")
    if command in (fcntl.F_GETLK, fcntl.F_SETLK, fcntl.F_SETLKW):  # `struct flock` differs
        raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
    return real_fcntl(descriptor, command, *args)


def flock(file, how, real=fcntl.flock):
    if stat.S_ISFIFO(os.fstat(file if isinstance(file, int) else file.fileno()).st_mode):
        raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))
    return real(file, how)


def socketpair(family=socket.AF_UNIX, kind=socket.SOCK_STREAM, proto=0):
    if kind == socket.SOCK_SEQPACKET:
        raise OSError(errno.EPROTONOSUPPORT, os.strerror(errno.EPROTONOSUPPORT))
    return real_socketpair(family, kind, proto)


def is_named_pipe(file):
    status = os.fstat(file if isinstance(file, int) else file.fileno())
    return stat.S_ISFIFO(status.st_mode) and status.st_dev != UNNAMED_PIPES


def device_of_unnamed_pipes():
    reader, writer = os.pipe()
    with open(reader), open(writer, "w"):
        return os.fstat(reader).st_dev


class Poll:
    """Ignores named pipes. Nothing is written to those of a ring, so only their end is lost."""

    def __init__(self, real=select.poll):
        self._real = real()

    def register(self, file, *events):
        if not is_named_pipe(file):
            self._real.register(file, *events)

    def __getattr__(self, name):
        return getattr(self._real, name)


UNNAMED_PIPES = device_of_unnamed_pipes()
select.poll = Poll
sys.addaudithook(audit)
fcntl.flock = flock
os.stat, os.lstat, os.readlink = Checked(os.stat), Checked(os.lstat), Checked(os.readlink)
fcntl.F_FULLFSYNC, fcntl.fcntl, os.fsync, socket.socketpair = F_FULLFSYNC, control, sync, socketpair
for module, names in {
    os: "waitid fdatasync pipe2 eventfd memfd_create pidfd_open posix_fadvise posix_fallocate "
    "sched_getaffinity sched_setaffinity getxattr O_DIRECT O_PATH O_TMPFILE",
    select: "epoll",
    socket: "SO_PEERCRED SOCK_CLOEXEC SOCK_NONBLOCK TCP_KEEPIDLE TCP_USER_TIMEOUT",
    time: "CLOCK_BOOTTIME",
}.items():
    for name in names.split():
        vars(module).pop(name, None)
