"""Real nodes whose disks, descriptors, log pipes and temporary directory a test can exhaust."""

from __future__ import annotations

import os
import select
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.support.hosts.mounts import UNSHARE

START_S = STOP_S = 60
# Runs a command for which all of Python's candidates for a temporary directory are read-only. Other
# processes are unaffected, and so are the file systems that are mounted below those directories.
WITHOUT_TEMPORARY_DIRECTORY = """
for directory in "$TMPDIR" /tmp /var/tmp; do
    mount --rbind "$directory" "$directory"
    mount -o remount,bind,ro "$directory"
done
cd "$TMPDIR"
exec "$@"
"""


@contextmanager
def small_disk(path: Path, size: int) -> Iterator[Path]:
    """Mount a tmpfs, which is unmounted even if this process is killed. Skips without root."""
    path.mkdir()
    script = 'mount -t tmpfs -o "size=$1,mode=700" tmpfs "$0" || exit; echo; cat; umount -l "$0"'
    command = ["sh", "-c", script, path, str(size)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, start_new_session=True, **pipes) as holder:
        if not holder.stdout.readline():
            pytest.skip("mounting needs root")
        yield path


def fill_disk(path: Path, size: int) -> None:
    """Take up to `size` more bytes of a small disk, as another program would."""
    assert os.path.ismount(path), "not one of the test's own disks"
    with (path / "filler").open("ab", buffering=0) as file, suppress(OSError):
        file.write(bytes(size))


def free_disk(path: Path) -> None:
    (path / "filler").unlink()


class LogPipe:
    """A pipe that a thread copies to a file, except while it is `blocked`."""

    def __init__(self, file: Path) -> None:
        self._file = file.open("ab", buffering=0)
        self._reader, self.writer = os.pipe()
        self._may_read = threading.Lock()
        self._thread = threading.Thread(target=self._copy, daemon=True)
        self._thread.start()

    def _copy(self) -> None:
        while select.select([self._reader], [], [])[0]:
            with self._may_read:
                if not self._file.write(os.read(self._reader, 1 << 16)):
                    return

    @contextmanager
    def blocked(self) -> Iterator[None]:
        """Stop reading, and fill the pipe through a descriptor that the node does not share."""
        with self._may_read:
            writer = os.open(f"/proc/self/fd/{self.writer}", os.O_WRONLY | os.O_NONBLOCK)
            with open(writer, "wb", buffering=0) as pipe:
                for size in (4096, 1):
                    while pipe.write(b"\n" * size):
                        pass
            yield

    def close(self) -> None:
        os.close(self.writer)
        self._thread.join(STOP_S)
        os.close(self._reader)
        self._file.close()


class SmallHost:
    """One node of the ring that `dynamo config init` has written to `home`."""

    def __init__(self, home: Path, name: str, variables: dict[str, str], descriptors: int) -> None:
        self.name, self.disk = name, home / name
        self._config, self._log_file = home / f"{name}.toml", home / f"{name}.log"
        self._variables = os.environ | variables | {"DYNAMO_NODE_DATA_DIR": f"{self.disk}/data"}
        self._descriptors = descriptors
        self.has_temporary_directory = True  # from the next start
        self._log_start = 0  # where the log of the current process begins
        self._process: subprocess.Popen[bytes] | None = None
        self.log_pipe = LogPipe(self._log_file)

    def launch(self) -> None:
        self._log_start = self._log_file.stat().st_size
        limits = ["prlimit", f"--nofile={self._descriptors}"]
        if not self.has_temporary_directory:
            limits += [*UNSHARE, "sh", "-ec", WITHOUT_TEMPORARY_DIRECTORY, "sh"]
        self._process = subprocess.Popen(
            [*limits, sys.executable, "-m", "dynamo", "node", "start", "-c", self._config],
            env=self._variables,
            stdout=subprocess.PIPE,
            stderr=self.log_pipe.writer,
        )

    def await_serving(self) -> None:
        has_output = select.select([self._process.stdout], [], [], START_S)[0]
        assert has_output, f"{self.name} is still starting: {self.log()}"
        assert self._process.stdout.readline(), f"{self.name} did not start: {self.log()}"

    def stop(self) -> None:
        self._process.terminate()
        self._process.communicate(timeout=STOP_S)
        assert self._process.returncode == 0, self.log()

    def kill(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process.stdout.close()

    def close(self) -> None:
        self.kill()
        self.log_pipe.close()

    @property
    def is_running(self) -> bool:
        return self._process.poll() is None

    def log(self) -> str:
        """The log of the current process, without the filler of a blocked pipe."""
        text = self._log_file.read_bytes()[self._log_start :].decode(errors="replace")
        return "\n".join(filter(None, text.splitlines()))

    def free_bytes(self) -> int:
        return shutil.disk_usage(self.disk).free

    def open_descriptors(self) -> int:
        return len(os.listdir(f"/proc/{self._process.pid}/fd"))

    def peak_memory_bytes(self) -> int:
        """The most resident memory that the process has had, or 0 if it has exited."""
        with suppress(OSError, IndexError):
            status = Path(f"/proc/{self._process.pid}/status").read_text()
            return int(status.partition("VmHWM:")[2].split()[0]) << 10
        return 0
