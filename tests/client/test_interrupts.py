"""Ctrl-C in the blocking client, at every point where Python can deliver it.

Python checks for signals only after a C call, on function entry and on a backward jump. `CtrlC(n)`
counts these points in the code that runs inside its block, and raises KeyboardInterrupt at the
n-th. Each test tries n = 0, 1, 2, ... until the call completes.
"""

from __future__ import annotations

import _weakrefset
import dis
import functools
import gc
import os
import signal
import sys
import threading
import traceback
import weakref
from collections.abc import Callable
from types import CodeType, FrameType, TracebackType
from typing import Any

import pytest
import zmq

import dynamo
from dynamo.client.calls.responses import left_ms
from dynamo.client.drivers import sockets
from dynamo.core.base import messages as m
from dynamo.core.base.messages import Message
from dynamo.embedded.pidfile import until
from tests.support.fakes.socket_ring import HOLD, SocketFakeRing
from tests.support.plugins.ports import free_ports

pytestmark = [
    pytest.mark.thorough,
    pytest.mark.net,
    # A socket that was created but not yet registered is closed by the garbage collector.
    pytest.mark.filterwarnings("ignore:Unclosed socket:ResourceWarning"),
]

# Python runs these as finalizer callbacks and discards their exceptions.
CALLBACKS = {_weakrefset.__file__, weakref.__file__}

BEGINNING = -1
LOOKS = {"CALL", "CALL_KW", "CALL_FUNCTION_EX", "JUMP_BACKWARD"}


@functools.cache
def looks_after(code: CodeType) -> frozenset[int]:
    """Return the offsets of the instructions after which Python checks for signals."""
    looks = [at.offset for at in dis.get_instructions(code) if at.opname in LOOKS]
    return frozenset([BEGINNING, *looks])


def is_in_finalizer(frame: FrameType) -> bool:
    """Whether a `__del__` method is running. Python discards its exceptions too."""
    return any(outer.f_code.co_name == "__del__" for outer, _ in traceback.walk_stack(frame))


class CtrlC:
    """Raise KeyboardInterrupt at the n-th check point. `came` is whether that point was reached."""

    def __init__(self, n: int) -> None:
        self.came = False
        self._left = n
        self._where = ""
        self._last: dict[FrameType, int] = {}  # each frame's current instruction

    def __enter__(self) -> CtrlC:
        gc.disable()  # finalizers and GC callbacks are not part of the client's code
        sys.settrace(self._trace)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        sys.settrace(None)
        gc.enable()
        assert not self.came or kind is KeyboardInterrupt, f"swallowed Ctrl-C:\n{self._where}"
        return kind is KeyboardInterrupt

    def _trace(self, frame: FrameType, event: str, arg: Any) -> Any:
        if frame.f_code.co_filename == __file__ or frame.f_code.co_filename in CALLBACKS:
            return None
        if event == "call":
            frame.f_trace = self._trace  # Python ignores the next line without it
            frame.f_trace_opcodes = True
            frame.f_trace_lines = False
        elif event == "return":
            self._last.pop(frame, None)
            if frame.f_back in self._last:
                self._last[frame.f_back] = 0  # no signal check follows a call to Python code
        elif event == "exception":
            self._last[frame] = 0  # none precedes a handler either, as in a closing generator
        elif event == "opcode":
            looked = self._last.get(frame, BEGINNING) in looks_after(frame.f_code)
            self._last[frame] = frame.f_lasti
            if looked:
                self._left -= 1
                if self._left < 0 and not is_in_finalizer(frame):
                    self.came = True
                    self._where = "".join(traceback.format_stack(frame, 6))
                    raise KeyboardInterrupt
        return self._trace


def at_each_place(call: Callable[[], Any], before: Callable[[], Any], after: Callable[[], Any]):
    """Interrupt `call` at point 0, 1, 2, ... until it completes, and return the number of
    points.
    """
    for place in range(20_000):
        before()
        with CtrlC(place) as ctrl_c:
            call()
        after()
        if not ctrl_c.came:
            return place
    raise AssertionError("it never gets through")


def usable(kv: dynamo.Client) -> None:
    kv["after"] = 1
    assert kv["after"] == 1
    assert kv._driver.engine.in_flight == 0
    assert not kv._driver._sleepers


def descriptors() -> int:
    return len(os.listdir("/proc/self/fd"))


def test_no_point_lies_in_the_closing_of_a_generator() -> None:
    """Python discards exceptions there, but does not check for signals."""
    assert at_each_place(lambda: left_ms([[1, b"value"]]), lambda: None, lambda: None) > 1


def test_ordinary_calls_cause_no_exception_in_pyzmq(monkeypatch: pytest.MonkeyPatch) -> None:
    """pyzmq discards a Ctrl-C that arrives while it raises one."""
    raised: list[str] = []

    def record(method: Callable[..., Any]) -> Callable[..., Any]:
        def recorded(socket: zmq.Socket, *args: Any, **options: Any) -> Any:
            try:
                return method(socket, *args, **options)
            except zmq.ZMQError:
                if threading.current_thread() is threading.main_thread():
                    raised.append(method.__name__)
                raise

        return recorded

    monkeypatch.setattr(sockets, "_send", record(sockets._send))
    monkeypatch.setattr(sockets, "_receive", record(sockets._receive))
    with SocketFakeRing() as fake, dynamo.connect(fake.url, timeout=20) as kv:
        for number in range(100):
            kv.put_many({f"{number}:{item}": item for item in range(5)})
            usable(kv)
    (port,) = free_ports(1)
    with (
        dynamo.connect(f"dynamo://127.0.0.1:{port}", timeout=0.2) as kv,
        pytest.raises(dynamo.ConnectionFailed),
    ):
        kv.get("k")
    assert raised == []


def test_node_can_be_stopped_after_ctrl_c_while_its_process_was_checked() -> None:
    """An embedded client checks the nodes' processes while it connects."""
    with dynamo.local(nodes=1) as ring:
        process = ring._process("n1")
        at_each_place(lambda: process.running, lambda: None, lambda: None)
        os.kill(process.pid, signal.SIGKILL)
        has_ended = until(lambda: not process.running, 30)
        process.forget()  # otherwise a failure would block the ring's cleanup
        assert has_ended
        assert process.exit_code == -signal.SIGKILL


def test_client_stays_usable_after_ctrl_c_at_any_point() -> None:
    with SocketFakeRing() as fake, dynamo.connect(fake.url, timeout=20) as kv:
        usable(kv)
        open_before = descriptors()
        places = at_each_place(lambda: kv.put("k", 1), lambda: None, lambda: usable(kv))
        assert places > 100
        gc.collect()  # a traceback can keep a dropped socket in a reference cycle
        # ZeroMQ closes dropped sockets in the background.
        assert until(lambda: descriptors() < open_before + 20, 10)


def test_interrupted_batch_leaves_nothing_in_flight() -> None:
    with SocketFakeRing() as fake, dynamo.connect(fake.url, timeout=20) as kv:
        usable(kv)
        at_each_place(lambda: kv.get_many(["k"]), lambda: None, lambda: usable(kv))


@pytest.mark.heavy
def test_interrupted_modify_leaves_the_queue_of_its_key() -> None:
    def after() -> None:
        usable(kv)
        assert not kv._driver.engine.operations.queues._turns

    with SocketFakeRing(nodes=1) as fake, dynamo.connect(fake.url, timeout=20) as kv:
        usable(kv)
        at_each_place(lambda: kv.modify("k", lambda n: n + 1, 0), lambda: None, after)


def interrupted(*args: object) -> None:
    raise KeyboardInterrupt


@pytest.mark.heavy
@pytest.mark.parametrize("methods", [("_deliver",), ("_select", "_poll_nodes")], ids=" or ".join)
def test_second_ctrl_c_during_cleanup_leaves_the_client_usable(
    methods: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first Ctrl-C arrives either inside or outside a critical section."""
    with SocketFakeRing() as fake, dynamo.connect(fake.url, timeout=20) as kv:
        usable(kv)
        at_each_place(
            lambda: kv.get("k"),
            lambda: [monkeypatch.setattr(kv._driver, name, interrupted) for name in methods],
            lambda: (monkeypatch.undo(), usable(kv)),
        )


def test_interrupted_close_can_be_repeated_and_wakes_waiting_threads() -> None:
    clients: list[dynamo.Client] = []
    waiting: list[Neighbour] = []
    arrived = threading.Event()

    def answer(name: str, message: Message) -> Any:
        if not isinstance(message, m.Get) or not message.key.endswith(b"slow"):
            return NotImplemented
        arrived.set()
        return HOLD

    def before() -> None:
        clients.append(dynamo.connect(fake.url, timeout=20))
        usable(clients[-1])
        waiting.append(Neighbour(clients[-1]))
        arrived.clear()
        waiting[-1].start()
        assert arrived.wait(30)

    def after() -> None:
        clients[-1].close()
        [outcome] = waiting[-1].join()
        assert isinstance(outcome, dynamo.ClientClosed)
        assert clients[-1]._driver._wakeup_writer.fileno() < 0

    with SocketFakeRing(answer=answer) as fake:
        at_each_place(lambda: clients[-1].close(), before, after)


def test_close_fails_a_call_that_was_suspended_while_it_held_the_lock(monkeypatch) -> None:
    suspended, resumed = threading.Event(), threading.Event()

    def answer(name: str, message: Message) -> Any:
        is_slow = isinstance(message, m.Get) and message.key.endswith(b"slow")
        return HOLD if is_slow else NotImplemented

    with SocketFakeRing(answer=answer) as fake, dynamo.connect(fake.url, timeout=20) as kv:
        usable(kv)
        submit = kv._driver.engine.submit

        def submit_slowly(*args):
            submit(*args)
            suspended.set()
            resumed.wait(30)

        monkeypatch.setattr(kv._driver.engine, "submit", submit_slowly)
        neighbour = Neighbour(kv)
        neighbour.start()
        assert suspended.wait(30)
        kv.close()
        resumed.set()
        [outcome] = neighbour.join()
        assert isinstance(outcome, dynamo.ClientClosed)
        assert kv._driver._wakeup_writer.fileno() < 0


def test_client_reset_after_ctrl_c_keeps_its_access_key_and_known_nodes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with SocketFakeRing() as fake, dynamo.connect(fake.url_of("n1"), timeout=20) as kv:
        usable(kv)
        driver = kv._driver
        driver._key = key = object()  # type: ignore[assignment]
        for _ in range(2):  # the second time, before it has fetched the ring again
            monkeypatch.setattr(driver.engine, "submit", interrupted)
            with pytest.raises(KeyboardInterrupt):
                kv.get("k")
        assert driver._sockets._key is key
        assert sorted(node.address for node in driver.engine.discovery.seeds) == sorted(
            f"{host}:{port}" for _, host, port in fake.members
        )


class Neighbour:
    """A thread whose `get` is held back until the main thread has been interrupted."""

    def __init__(self, kv: dynamo.Client) -> None:
        self.got: list[Any] = []
        self._kv = kv
        self._thread = threading.Thread(target=self._run)

    def start(self) -> None:
        self._thread.start()

    def _run(self) -> None:
        try:
            self.got.append(self._kv.get("slow"))
        except BaseException as error:
            self.got.append(error)

    def join(self) -> list[Any]:
        """Return the thread's outcome, if it was started."""
        if self._thread.ident is not None:
            self._thread.join(30)
            assert not self._thread.is_alive()
        return self.got


@pytest.mark.parametrize("leads", [True, False], ids=["leader", "follower"])
def test_ctrl_c_in_one_thread_does_not_affect_another(leads: bool) -> None:
    """The other call completes, whether the interrupted thread was the leader or a follower."""
    neighbour: Neighbour
    arrived = threading.Event()
    holding = False
    starting = threading.Lock()  # the neighbour must not start after `after` has joined it

    def answer(name: str, message: Message) -> Any:
        if not holding or not isinstance(message, m.Get):
            return NotImplemented
        if message.key.endswith(b"mine") and not arrived.is_set():
            with starting:
                if holding and not message.flags & m.BRIEF:  # once per direct read
                    neighbour.start()  # its request finds the main thread leading
            return HOLD
        if message.key.endswith(b"slow"):
            arrived.set()
            if leads:
                fake.release()
            return HOLD
        return NotImplemented

    def before() -> None:
        nonlocal neighbour, holding
        neighbour = Neighbour(kv)
        arrived.clear()
        holding = True
        if not leads:
            neighbour.start()
            assert arrived.wait(30)

    def after() -> None:
        nonlocal holding
        with starting:
            holding = False
        fake.release()
        assert neighbour.join() in ([], ["kept"])
        usable(kv)

    with SocketFakeRing(answer=answer) as fake, dynamo.connect(fake.url, timeout=30) as kv:
        kv["slow"] = "kept"
        at_each_place(lambda: kv.get("mine"), before, after)
