"""Web sessions and counters while nodes are killed and the gateway restarts. `-s` prints counts."""

import json
import subprocess
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial

import pytest

import dynamo
from tests.frontends.gateway.redis.libraries.applications import (
    Browser,
    node,
    rails_raises_errors,
    web_application,
)
from tests.frontends.gateway.redis.libraries.gateways import gateway_process
from tests.support.plugins.ports import free_ports
from tests.support.servers.redis_client import Error, RedisClient
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.net, pytest.mark.timeout(600)]

APPLICATIONS = ("php", "express", "rails")
COUNTER_CLIENTS, STEPS_PER_PHASE, RESTARTS = 6, 25, 3
PAUSE_S = 0.01


class Load:
    """Repeats steps, each in its own thread."""

    def __init__(self, steps: list[Callable[[], None]]) -> None:
        self._steps = steps
        self._counts = [0] * len(steps)
        self._stopping = threading.Event()

    @contextmanager
    def running(self) -> Iterator[Load]:
        with ThreadPoolExecutor(len(self._steps)) as pool:
            self._futures = [pool.submit(self._repeat, i) for i in range(len(self._steps))]
            try:
                yield self
            finally:
                self._stopping.set()
        for future in self._futures:
            future.result()

    def _repeat(self, index: int) -> None:
        while not self._stopping.wait(PAUSE_S):
            self._steps[index]()
            self._counts[index] += 1

    def wait_for_progress(self) -> None:
        targets = [count + STEPS_PER_PHASE for count in self._counts]

        def has_progressed() -> bool:
            for future in self._futures:
                assert not future.done(), future.result()
            return all(map(int.__ge__, self._counts, targets, strict=False))

        until(has_progressed, 120)


class User:
    """Changes a session in a loop. Now and then it logs out, and logs in with a new session."""

    def __init__(self, port: int, name: str) -> None:
        self.name, self.browser = name, Browser(port)
        self.requests = 0
        self.logged_out: list[Browser] = []
        self._log_in()

    def _expect(self, browser: Browser, path: str, session: dict) -> None:
        self.requests += 1
        assert browser(path) == session, (self.name, path)

    def _log_in(self) -> None:
        self.session = {"user": self.name, "count": 0}
        self._expect(self.browser, f"/login?user={self.name}", self.session)

    def add(self) -> None:
        self.session["count"] += 1
        self._expect(self.browser, "/add", self.session)

    def add_or_log_out(self) -> None:
        self.add()
        if self.session["count"] == 5:
            self.logged_out.append(self.browser.copy())
            self._expect(self.browser, "/logout", {})
            self._expect(self.logged_out[-1].copy(), "/show", {})
            self._log_in()

    def read_in_another_tab(self) -> None:
        """PHP and Express then send EXPIRE, which must not undo a change or a logout."""
        assert isinstance(self.browser.copy()("/show"), dict)

    def check(self) -> None:
        self._expect(self.browser, "/show", self.session)
        for browser in self.logged_out:
            self._expect(browser.copy(), "/show", {})


def connections_to_two_workers(stack: ExitStack, port: int) -> list[RedisClient]:
    by_worker: dict[bytes, list[RedisClient]] = {}

    def connect() -> bool:
        client = stack.enter_context(RedisClient(port))
        worker = client("INFO", "server").partition(b"process_id:")[2].split()[0]
        by_worker.setdefault(worker, []).append(client)
        return len(by_worker) == 2 and min(map(len, by_worker.values())) >= COUNTER_CLIENTS // 2

    until(connect)
    return [client for group in by_worker.values() for client in group[: COUNTER_CLIENTS // 2]]


def kill_each_node(ring, load: Load) -> None:
    load.wait_for_progress()
    for name in ("n1", "n2", "n3"):
        ring.kill(name)
        load.wait_for_progress()
        ring.start(name)
        load.wait_for_progress()


@pytest.fixture
def durable_ring():
    with dynamo.local(nodes=3, durability="fsync", auth=False) as started:
        yield started


def test_sessions_and_a_counter_survive_the_loss_of_each_node(durable_ring, tmp_path):
    with ExitStack() as stack:
        port = stack.enter_context(gateway_process(durable_ring.url, "--workers", "2")).port
        users, steps, replies = [], [], []
        for name in APPLICATIONS:
            web_port = stack.enter_context(web_application(name, tmp_path, port))
            staying, leaving = User(web_port, f"{name}-stays"), User(web_port, f"{name}-leaves")
            users += [staying, leaving]
            steps += [staying.add, leaving.add_or_log_out]
            if name != "rails":  # it writes the whole session after every request
                steps += [staying.read_in_another_tab, leaving.read_in_another_tab]
        clients = connections_to_two_workers(stack, port)
        steps += [partial(lambda client: replies.append(client("INCR", "n")), c) for c in clients]
        with Load(steps).running() as load:
            kill_each_node(durable_ring, load)
        durable_ring.wait_converged(120)
        for user in users:
            user.check()
        total = int(clients[0]("GET", "n"))
    counts = [reply for reply in replies if isinstance(reply, int)]
    errors = Counter(reply.code for reply in replies if isinstance(reply, Error))
    print(f"\n{sum(user.requests for user in users)} checked requests", end=", ")
    print(f"{sum(len(user.logged_out) for user in users)} logouts")
    print(f"INCR: total {total}, acknowledged {len(counts)}, distinct {len({*counts})}, {errors}")
    print({reply.text for reply in replies if isinstance(reply, Error)})
    assert len(counts) <= total <= len(counts) + errors["MAYBEAPPLIED"]


def test_restarts_of_the_gateway_lose_no_session_and_repeat_no_increment(durable_ring, tmp_path):
    """Requests can fail while no gateway is running. ioredis resends commands without a reply."""
    (port,) = free_ports(1)
    start = partial(gateway_process, durable_ring.url, "--timeout", "10", port=port)
    names = APPLICATIONS if rails_raises_errors(tmp_path) else ("php", "express")
    outcomes = {name: Counter() for name in names}

    def visit(user: User) -> None:
        session = user.browser("/add")
        assert session == 500 or session["user"] == user.name
        outcomes[user.name][500 if session == 500 else 200] += 1

    with ExitStack() as stack:
        gateway = stack.enter_context(start())
        users = [User(stack.enter_context(web_application(x, tmp_path, port)), x) for x in names]
        command = [*node("counters.mjs", tmp_path, port), f"redis://127.0.0.1:{port}"]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        counters = stack.enter_context(subprocess.Popen(command, **pipes))

        def wait_for_increments() -> None:
            with RedisClient(port) as redis:
                for key in ("ioredis", "node-redis"):
                    before = redis("GET", key)
                    until(lambda key=key, before=before: redis("GET", key) != before)

        with Load([partial(visit, user) for user in users]).running() as load:
            for _ in range(RESTARTS):
                wait_for_increments()
                load.wait_for_progress()
                gateway.process.terminate()
                gateway.process.wait()
                gateway = stack.enter_context(start())
            wait_for_increments()
            load.wait_for_progress()
        increments = json.loads(counters.communicate()[0])
        sessions = {user.name: user.browser("/show") for user in users}
        with RedisClient(port) as redis:
            totals = {name: int(redis("GET", name)) for name in increments}
    print(f"\n{outcomes}\n{sessions}\n{increments}\n{totals}")
    assert totals == {name: counts["acknowledged"] for name, counts in increments.items()}
    assert sessions["php"] == {"user": "php", "count": outcomes["php"][200]}
