"""Stand-ins for `ssh`, `scp`, `systemctl` and `chown`, so that runbooks run without root.

A host is a directory, and its address is a loopback address. Commands and files on the workstation
keep the manual's addresses, except in URLs. `tests/system/test_systemd_hosts.py` runs the same
runbooks on real hosts.

This file is also the program: `stand_in_hosts.py ssh root@10.0.0.1 COMMAND`.
"""

import fcntl
import os
import re
import signal
import subprocess
import sys
from base64 import b64decode, b64encode
from pathlib import Path
from zlib import crc32

STATE = "/var/lib/dynamo"
ON_HOST = re.compile(r"/(?:var/lib/dynamo|opt/dynamo|etc/systemd|run/dynamo-hosts)")
ADDRESS_WITH_PORT = re.compile(r"\b10\.0\.0\.(\d+:\d)")


def install(folder: Path) -> None:
    """Put the stand-ins into `folder`. The hosts are created in `hosts`, next to it."""
    for name in ("ssh", "scp", "systemctl", "chown"):
        launcher = folder / name
        command = f'exec "{sys.executable}" -I -S "{__file__}" {name} "$@"'
        launcher.write_text(f'#!/bin/sh\nexport HOSTS="{folder.parent}/hosts"\n{command}\n')
        launcher.chmod(0o755)


def on_loopback(text: str, folder: Path) -> str:
    """Replace each address that has a port. The hosts of each folder have their own network."""
    number = crc32(os.fsencode(folder))
    return ADDRESS_WITH_PORT.sub(rf"127.{1 + number % 250}.{number // 250 % 256}.\1", text)


def prepared_host(hosts: Path, address: str) -> Path:
    """Return a host's directory. A new one has the unit, and the workstation's `dynamo`."""
    host = hosts / re.sub(r"^127\.\d+\.\d+\.", "10.0.0.", address)
    if not (host / "opt").exists():
        for directory in ("root", "run", STATE[1:], "etc/systemd/system", "opt/dynamo/bin"):
            (host / directory).mkdir(parents=True, exist_ok=True)
        (host / "etc/systemd/system/dynamo@.service").touch()
        (host / "opt/dynamo/bin/dynamo").write_text('#!/bin/sh\nexec dynamo "$@"\n')
        (host / "opt/dynamo/bin/dynamo").chmod(0o755)
    return host


def _host(login: str) -> Path:
    user, _, address = login.rpartition("@")
    assert user in ("", "root"), login
    return prepared_host(Path(os.environ["HOSTS"]), address)


def ssh(*arguments: str) -> None:
    while arguments[0] == "-o":
        arguments = arguments[2:]
    login, *words = arguments
    host = _host(login)
    if words == ["id -u"]:
        print(0)
        return
    command = ON_HOST.sub(rf"{host}\g<0>", " ".join(words)).replace(" -o dynamo -g dynamo", "")
    folder = Path(os.environ["HOSTS"]).parent
    if "/dev/tcp/" in command:
        command = on_loopback(command, folder)
    kept = {k: v for k, v in os.environ.items() if k not in ("DYNAMO_URL", "DYNAMO_KEY")}
    options = {"cwd": host / "root", "env": kept | {"HOST": str(host)}, "stdout": subprocess.PIPE}
    if "base64 -d" in command:  # `dynamo hosts` sends a node's files, one on each line
        files = [on_loopback(b64decode(line).decode(), folder) for line in sys.stdin]
        options["input"] = b"".join(b64encode(text.encode()) + b"\n" for text in files)
    done = subprocess.run(["bash", "-c", command], **options)
    sys.stdout.buffer.write(done.stdout.replace(os.fsencode(host), b""))
    sys.exit(done.returncode)


def scp(*words: str) -> None:
    def local_path(word: str) -> str:
        if not word.startswith("root@"):
            return word
        login, path = word.split(":")
        return f"{_host(login)}{path if path.startswith('/') else f'/root/{path}'}"

    subprocess.run(["cp", *(local_path(word) for word in words if word != "-q")], check=True)
    target = Path(local_path(words[-1]))
    files = [*target.glob("*.toml")] if words[-1].endswith(STATE) else []
    if words[-1].startswith("root@") and words[-2].endswith(".toml") and target.is_file():
        files = [target]
    for file in files:
        file.write_text(on_loopback(file.read_text(), Path(os.environ["HOSTS"]).parent))


def chown(*words: str) -> None:
    assert Path(words[-1]).exists(), words


def systemctl(*words: str) -> None:
    verb, *names = " ".join(words).replace(" --quiet", "").split(" dynamo@")
    assert names or verb == "daemon-reload", words
    if verb.startswith("list-units"):
        for unit in filter(_is_active, sorted(Path(os.environ["HOST"]).glob("*.unit"))):
            print(f"dynamo@{unit.stem}.service loaded active running dynamo node")
        return
    for name in names:
        _control(verb, name)


def _is_active(unit: Path) -> bool:
    with unit.open() as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def _control(verb: str, name: str) -> None:
    """A node holds a lock on its unit's file, which contains its process id."""
    if verb == "enable":
        return
    is_start = verb in ("start", "restart", "enable --now")
    is_stop = verb in ("stop", "restart", "disable --now")
    assert is_start or is_stop, verb
    host = Path(os.environ["HOST"])
    unit = os.open(host / f"{name}.unit", os.O_RDWR | os.O_CREAT)
    try:
        fcntl.flock(unit, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        if not is_stop:
            return
        os.kill(int(os.read(unit, 16)), signal.SIGTERM)
        fcntl.flock(unit, fcntl.LOCK_EX)
    if is_start:
        _start(host, name, unit)


def _start(host: Path, name: str, unit: int) -> None:
    with open(host / f"{name}.log", "ab") as log:
        node = subprocess.Popen(
            ["dynamo", "node", "start", "-c", f"{host}{STATE}/{name}.toml"],
            cwd=f"{host}{STATE}",
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=log,
            pass_fds=[unit],
            process_group=os.getsid(0),  # it ends with the terminal, but not with one of its jobs
        )
    os.pwrite(unit, b"%-16d" % node.pid, 0)
    if not node.stdout.readline():
        sys.exit(f"dynamo@{name} failed:\n{Path(log.name).read_text()}")


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
