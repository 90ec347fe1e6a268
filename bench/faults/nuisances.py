"""Extra stress on the benchmark's own ring, for `overload --nuisances`.

slow node          paused for 20 ms out of every 50
stalled client     has sent thousands of requests, and no longer reads responses
idle connections   a thousand, reopened whenever a node closes one
garbage            random bytes in ZeroMQ messages and on raw connections
"""

from __future__ import annotations

import os
import random
import resource
import signal
import socket
import threading
import time
from contextlib import suppress

import zmq

from bench.common.monitor import addresses_of
from bench.faults.flood import NICE, FloodPlan, spawn
from dynamo.embedded.ring import LocalRing

IDLE = 1_000
PAUSED_S, RUNNING_S = 0.02, 0.03
GARBAGE_S = 0.005  # between messages
CLIENT_RATE, CLIENT_S = 2_000.0, 3.0  # before the client is paused


class Nuisances:
    """Disturbs a ring during a block. `counts` records how much."""

    def __init__(self, ring: LocalRing) -> None:
        self._addresses = [(a.host, a.port) for a in addresses_of(ring).values()]
        self._slow = ring._process(ring.nodes[-1]).pid
        self._stop = threading.Event()
        self.counts = {"idle": 0, "opened": 0, "garbage": 0, "stood_still": 0}
        works = (self._slow_down, self._idle, self._send_garbage, self._stall_client)
        self._threads = [threading.Thread(target=work, daemon=True) for work in works]

    def __enter__(self) -> Nuisances:
        _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()

    def _slow_down(self) -> None:
        try:
            while not self._stop.wait(RUNNING_S):
                os.kill(self._slow, signal.SIGSTOP)
                time.sleep(PAUSED_S)
                os.kill(self._slow, signal.SIGCONT)
                self.counts["stood_still"] += 1
        finally:
            with suppress(ProcessLookupError):
                os.kill(self._slow, signal.SIGCONT)

    def _idle(self) -> None:
        os.nice(NICE)
        held: list[socket.socket] = []
        try:
            while not self._stop.wait(0.05):
                held = [one for one in held if _is_open(one)]
                for _ in range(min(100, IDLE - len(held))):
                    held.append(one := socket.socket())
                    one.setblocking(False)  # a paused node does not accept connections
                    one.connect_ex(self._addresses[self.counts["opened"] % len(self._addresses)])
                    self.counts["opened"] += 1
                self.counts["idle"] = max(self.counts["idle"], len(held))
        finally:
            for one in held:
                one.close()

    def _send_garbage(self) -> None:
        os.nice(NICE)  # affects only this thread
        rng = random.Random(1)
        with zmq.Context() as context:
            dealers = [context.socket(zmq.DEALER) for _ in self._addresses]
            for dealer, (host, port) in zip(dealers, self._addresses, strict=True):
                dealer.linger = 0
                dealer.connect(f"tcp://{host}:{port}")
            while not self._stop.wait(GARBAGE_S):
                words = rng.randbytes(rng.randrange(2_000))
                with suppress(zmq.Again):
                    rng.choice(dealers).send(words, zmq.DONTWAIT)
                with suppress(OSError), socket.create_connection(rng.choice(self._addresses)) as s:
                    s.sendall(words)
                self.counts["garbage"] += 2
            for dealer in dealers:
                dealer.close()

    def _stall_client(self) -> None:
        seeds = [f"{host}:{port}" for host, port in self._addresses]
        steps = [(10 * CLIENT_S, CLIENT_RATE)]
        plan = FloodPlan(seeds, time.monotonic(), steps, reads=1.0, seed=99)
        with spawn(plan) as client:
            self._stop.wait(CLIENT_S)
            client.send_signal(signal.SIGSTOP)
            self._stop.wait()


def _is_open(connection: socket.socket) -> bool:
    try:
        return connection.recv(1_000, socket.MSG_DONTWAIT) != b""
    except BlockingIOError:
        return True
    except OSError:
        return False
