"""Runs a command as if on cloud machines: each sync takes 2 ms longer, and a round trip 0.5 ms.

Both delays are added outside the processes, so they apply to programs in any language. strace
delays the syncs. The command runs in its own network namespace, whose loopback packets are routed
through a TUN device and held here. Unlike netem, that needs no optional kernel module.
"""

from __future__ import annotations

import fcntl
import os
import select
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
from collections import deque
from contextlib import suppress

from bench.peers.servers import absent

SYNC_MS, ROUND_TRIP_MS = 2, 0.5
HOLD_S = 0.0002  # half a round trip, less the time that passing a packet on takes
ACTIVE = "BENCH_SLOW_DISK"  # the environment variable that is set for the command
DEVICE, PACKET_BYTES = "delay", 65_535
TUNSETIFF, IFF_TUN_WITHOUT_HEADER = 0x400454CA, 0x1001
PACKETS_MAX = 10_000  # beyond that, the device's own queue fills and drops
ROUTING = f"""
link set lo up
link set {DEVICE} mtu {PACKET_BYTES} txqueuelen {PACKETS_MAX} up
route add 127.0.0.0/8 dev {DEVICE} src 127.0.0.1 table 100
rule add pref 10 iif lo ipproto tcp lookup 100
rule add pref 20 lookup local
rule del pref 0
"""


def restart(arguments: list[str]) -> None:
    """Replace this process by `python -m bench ARGUMENTS` with the delays, unless it has them."""
    if os.environ.get(ACTIVE):
        return
    packages = {"strace": "strace", "ip": "iproute2", "unshare": "util-linux"}
    if missing := absent([(x, f"apt-get install {name}") for x, name in packages.items()], []):
        raise ValueError(missing)
    inside = [sys.executable, "-m", __name__, sys.executable, "-m", "bench", *arguments]
    os.execvp("unshare", ["unshare", "--map-root-user", "--net", *inside])


def _open_device() -> int:
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH", DEVICE.encode(), IFF_TUN_WITHOUT_HEADER))
    for scope in ("all", DEVICE):
        for name, value in (("route_localnet", 1), ("accept_local", 1), ("rp_filter", 0)):
            with open(f"/proc/sys/net/ipv4/conf/{scope}/{name}", "w") as setting:
                setting.write(str(value))
    subprocess.run(["ip", "-batch", "-"], input=ROUTING, text=True, check=True)
    return device


def _delay_packets(device: int) -> None:
    """Return each packet to the device after half a round trip."""
    held: deque[tuple[float, bytes]] = deque()
    while True:
        wait_s = max(0.0, held[0][0] - time.monotonic()) if held else None
        ready, _, _ = select.select([device], [], [], wait_s)
        now = time.monotonic()
        with suppress(BlockingIOError):
            while ready and len(held) < PACKETS_MAX:
                held.append((now + HOLD_S, os.read(device, PACKET_BYTES)))
        while held and held[0][0] <= now:
            os.write(device, held.popleft()[1])


def main(command: list[str]) -> int:
    if [name for _, name in socket.if_nameindex()] != ["lo"]:
        sys.exit("error: this changes the routing rules, so it needs a new network namespace")
    try:
        device = _open_device()
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"error: cannot delay the network with a TUN device: {error}")
    with open("/proc/self/timerslack_ns", "w") as slack:
        slack.write("1000")
    calls = "fsync,fdatasync"
    delay = f"inject={calls}:delay_exit={SYNC_MS * 1_000}"
    # strace stops a new thread at every system call until it makes a traced one. All make these.
    traced = f"trace={calls},set_robust_list,sigaltstack"
    strace = ["strace", "-fqq", "--seccomp-bpf", "-o", os.devnull, "-e", traced]
    with subprocess.Popen([*strace, "-e", delay, *command], env=os.environ | {ACTIVE: "1"}) as run:
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # the command gets it too, and needs the link
        threading.Thread(target=_delay_packets, args=(device,), daemon=True).start()
        return run.wait()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
