"""`FakeClient`: an in-memory `dynamo.Client` with fault injection.

    fake = FakeClient()
    fake.conflict("cart", ["tea"], ["jam"])          # the key has two siblings
    fake.time_out("cart", applied=True)              # the next call times out but is applied
    fake.fail("cart", dynamo.Overloaded, times=2)    # the next two calls are shed
    fake.overtake("cart", ["milk"])                  # another client writes before the next put
    fake.slow(0.3)                                   # every call takes 0.3 virtual seconds
    assert [call.op for call in fake.calls] == ["get", "put"]

Values, merge functions, contexts, `modify` and batches are the real client's own code. To test
network partitions and node failures, use `dynamo.sim.Ring`.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from typing import Any, cast, overload

from dynamo.client.api.virtual import (
    VirtualAsyncBucket,
    VirtualAsyncClient,
    VirtualBucket,
    VirtualClient,
)
from dynamo.client.calls.call_context import ValueCoder
from dynamo.client.calls.view import Key, View
from dynamo.client.encoding.codec import Codec
from dynamo.client.errors import ConfigurationError
from dynamo.client.merge import Merge
from dynamo.client.options import Options, Seconds, as_seconds, resolve, take_codec
from dynamo.client.protocol.op import Op
from dynamo.testing.fakedriver import Call, FakeRing, FakeTransport, Rule
from dynamo.testing.fakewaits import Alarm

__all__ = ["Call", "FakeAsyncBucket", "FakeAsyncClient", "FakeBucket", "FakeClient"]

TURNS_MAX = 6
_OPS = ("", "get", "put", "delete", "range")


class FaultInjection[T](View[T]):
    """The fault injection methods of a fake."""

    __slots__ = ()

    def __init__(
        self, core: Any, options: Options, coder: ValueCoder, merge: Merge | None, name: str
    ) -> None:
        super().__init__(core, options, coder, merge, name)
        self._transport.decoders.setdefault(name, coder.decode)

    @property
    def _transport(self) -> FakeTransport:
        return cast(FakeTransport, self._driver.transport)

    def _add_rule(
        self,
        text: str,
        key: Key | None,
        op: str | None,
        times: int | None,
        act: Callable[[Op], Any],
    ) -> None:
        if op is not None and op not in _OPS:
            raise ConfigurationError(f"op must be 'get', 'put', 'delete' or 'range', not {op!r}")
        if times is not None and (type(times) is not int or times < 1):
            raise ConfigurationError(
                f"times must be a whole number of at least 1, or None for always, not {times!r}"
            )
        full = None if key is None else self._calls.full_key(key)
        about = "any key" if key is None else repr(key)
        self._transport.rules.append(Rule(f"{text} {about}", full, op or "", times, act))

    def conflict(self, key: Key, *values: T) -> None:
        """Replace a key's value with siblings, given newest first, as after concurrent writes."""
        if len(values) < 2:
            raise ConfigurationError(f"a conflict has at least two values, not {len(values)}")
        payloads = [self._calls.coder.encode(key, value) for value in values]
        self._transport.store.replace(
            self._calls.full_key(key), payloads, self._calls.clock.wall_ms()
        )
        self._transport.notify()

    def overtake(self, key: Key, value: T, *, times: int | None = 1) -> None:
        """Simulate another client overwriting the key just before this client's next put.

        That put then finds a version it has not read, as if it had lost a race.
        """
        payload = self._calls.coder.encode(key, value)

        def act(op: Op) -> None:
            self._transport.store.replace(op.key, [payload], self._calls.clock.wall_ms())

        self._add_rule("overtake", key, "put", times, act)

    def time_out(
        self,
        key: Key | None = None,
        *,
        times: int | None = 1,
        applied: bool | None = None,
        op: str | None = None,
    ) -> None:
        """Make calls raise QuorumTimeout after their full timeout, in virtual time.

        `applied` sets whether a write takes effect anyway. With None, the fake's seed decides each
        time. A real client cannot tell, so retry logic must handle both cases.
        """
        if applied not in (None, True, False):
            raise ConfigurationError(f"applied must be True, False or None, not {applied!r}")
        self._add_rule(
            "time out", key, op, times, lambda op: self._transport.timed_out(op, applied)
        )

    def fail(
        self,
        key: Key | None,
        error: type[Exception] | Exception,
        *,
        times: int | None = 1,
        op: str | None = None,
    ) -> None:
        """Make calls raise `error`: an exception, or a class to instantiate with realistic fields.

        The call has no effect, and `maybe_applied` is False. For QuorumTimeout, use `time_out`.
        """
        name = error.__name__ if isinstance(error, type) else type(error).__name__
        self._add_rule(f"fail with {name}", key, op, times, self._transport.error_factory(error))

    def slow(
        self,
        seconds: Seconds,
        key: Key | None = None,
        *,
        times: int | None = None,
        op: str | None = None,
    ) -> None:
        """Make calls take `seconds` of virtual time, or raise QuorumTimeout if that is too long.

        A write that times out this way is still applied.
        """
        seconds = as_seconds(seconds)
        if type(seconds) not in (int, float) or not seconds > 0:
            raise ConfigurationError(f"seconds must be above 0, not {seconds!r}")
        ms = max(1, round(seconds * 1000))
        self._add_rule(f"be slow ({seconds:g} s) for", key, op, times, lambda op: ms)

    def reset(self) -> None:
        """Remove all injected faults. Stored values are kept."""
        self._transport.rules.clear()

    @property
    def pending(self) -> list[str]:
        """Descriptions of the injected faults whose `times` count is not used up yet."""
        return [rule.text for rule in self._transport.rules if rule.times]

    @property
    def calls(self) -> list[Call]:
        """Every operation so far, oldest first. Clear the list to ignore a test's setup."""
        return self._transport.calls

    @property
    def now(self) -> float:
        """Virtual seconds since the fake was created."""
        return self._transport.clock.at_ms / 1000

    def advance(self, seconds: Seconds) -> None:
        """Advance virtual time, which applies to TTLs and deadlines."""
        self._transport.clock.at_ms += max(0, round(as_seconds(seconds) * 1000))
        self._transport.notify()


class FakeViews[T, B](FaultInjection[T]):
    """Declares that the views of a fake, whose class is B, are fakes too."""

    __slots__ = ()

    @overload
    def bucket[D](  # type: ignore[misc]
        self: FakeBucket[Any],
        name: str,
        type: type[D],
        codec: str | Codec | None = None,
        merge: Callable[[list[D]], D] | None = None,
    ) -> FakeBucket[D]: ...
    @overload
    def bucket(  # type: ignore[misc]
        self: FakeBucket[Any],
        name: str,
        type: None = None,
        codec: str | Codec | None = None,
        merge: Merge | None = None,
    ) -> FakeBucket[Any]: ...
    @overload
    def bucket[D](  # type: ignore[misc]
        self: FakeAsyncBucket[Any],
        name: str,
        type: type[D],
        codec: str | Codec | None = None,
        merge: Callable[[list[D]], D] | None = None,
    ) -> FakeAsyncBucket[D]: ...
    @overload
    def bucket(  # type: ignore[misc]
        self: FakeAsyncBucket[Any],
        name: str,
        type: None = None,
        codec: str | Codec | None = None,
        merge: Merge | None = None,
    ) -> FakeAsyncBucket[Any]: ...
    def bucket(
        self,
        name: str,
        type: Any = None,  # noqa: A002 - as in `dynamo.Bucket`
        codec: str | Codec | None = None,
        merge: Merge | None = None,
    ) -> Any:
        """Another bucket of the same fake, whose values have `type`."""
        return self._bucket(name, type, codec, merge)

    def group(self, name: str | bytes) -> B:
        """One group of this bucket."""
        return cast(B, self._grouped(name))

    def with_options(self, **options: Any) -> B:
        """The same bucket with other defaults for its calls."""
        return cast(B, self._with_options(options))


class FakeBucket[T](FakeViews[T, "FakeBucket[T]"], VirtualBucket[T]):
    """One bucket of a `FakeClient`. Its buckets, groups and `with_options` views are fakes too.

    A fault applies to `key` in this bucket only, or with None to every key of every bucket. It
    applies `times` times, or always with None. `op` limits it to "get", "put", "delete" or "range".
    """

    __slots__ = ()

    def _view(self) -> Callable[..., Any]:
        return FakeBucket


class FakeClient(FakeBucket[Any], VirtualClient):
    """An in-memory `dynamo.Client`. Takes the options of `connect`, and a random `seed`.

    With `share`, another fake of either kind, both have the same data, time, faults and `calls`.
    """

    __slots__ = ()

    def __init__(
        self, *, seed: int = 0, share: FaultInjection[Any] | None = None, **options: Any
    ) -> None:
        resolved, merge, codec = _resolve(options)
        VirtualClient.__init__(self, FakeTransport(seed, _ring_of(share)), resolved, merge, codec)
        self._transport.decoders[self.name] = self._calls.coder.decode


def _ring_of(fake: FaultInjection[Any] | None) -> FakeRing | None:
    if not isinstance(fake, FaultInjection | None):
        raise ConfigurationError(f"share must be another fake, not {fake!r}")
    return None if fake is None else fake._transport.ring


def _resolve(options: dict[str, Any]) -> tuple[Options, Any, Any]:
    merge, codec = options.pop("merge", None), take_codec(options)
    return resolve("dynamo://fake", {}, options), merge, codec


# --- asyncio --------------------------------------------------------------------------------------


class _AsyncioFakeTransport(FakeTransport):
    """Delays each operation by a seeded random number of event loop iterations.

    With a fixed delay, tasks that modify one key would stay in lockstep and conflict until they all
    timed out, which does not happen on a real network.
    """

    def create_future(self) -> Any:
        return asyncio.get_running_loop().create_future()

    def begin(self, op: Op, ended: Callable[[Op], None]) -> None:
        loop, thread = asyncio.get_running_loop(), threading.get_ident()

        def ended_in_loop(op: Op) -> None:
            if threading.get_ident() == thread:
                ended(op)
            else:  # a watch, woken by another thread
                loop.call_soon_threadsafe(ended, op)

        self._in(self.rng.randrange(TURNS_MAX), op, ended_in_loop)

    def _in(self, turns: int, op: Op, ended: Callable[[Op], None]) -> None:
        if op.done:
            return  # cancelled
        if turns < 0:
            super().begin(op, ended)
        else:
            asyncio.get_running_loop().call_soon(self._in, turns - 1, op, ended)

    def cancel(self, op: Op) -> None:
        op.done = True
        super().cancel(op)

    def _alarm(self, seconds: float, op: Op) -> Alarm:
        return asyncio.get_running_loop().call_later(seconds, self._finish, op)


class FakeAsyncBucket[T](FakeViews[T, "FakeAsyncBucket[T]"], VirtualAsyncBucket[T]):
    """One bucket of a `FakeAsyncClient`."""

    __slots__ = ()

    def _view(self) -> Callable[..., Any]:
        return FakeAsyncBucket


class FakeAsyncClient(FakeAsyncBucket[Any], VirtualAsyncClient):
    """An in-memory `dynamo.AsyncClient`, with the arguments and the faults of `FakeClient`."""

    __slots__ = ()

    def __init__(
        self, *, seed: int = 0, share: FaultInjection[Any] | None = None, **options: Any
    ) -> None:
        resolved, merge, codec = _resolve(options)
        VirtualAsyncClient.__init__(
            self, _AsyncioFakeTransport(seed, _ring_of(share)), resolved, merge, codec
        )
        self._transport.decoders[self.name] = self._calls.coder.decode
