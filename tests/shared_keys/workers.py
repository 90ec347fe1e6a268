"""A worker process, which runs several concurrent callers of one kind.

    python -m tests.shared_keys.workers NAME KIND ADDRESS

It reads a `Round` from each line of its input, and responds with a line that has a `Report`. It
exits at the end of its input.
"""

import asyncio
import sys
import time
import traceback
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from typing import Any

import msgspec

import dynamo
from tests.shared_keys.callers import Caller, Round
from tests.shared_keys.controls import CallerWithControls
from tests.shared_keys.gateway_callers import HttpCaller, RedisCaller
from tests.shared_keys.history import Call
from tests.support.servers.redis_client import RedisClient

CALLERS = 4
CALLER_CLASSES = {
    "threads": CallerWithControls,
    "tasks": CallerWithControls,
    "http": HttpCaller,
    "redis": RedisCaller,
}


class Report(msgspec.Struct):
    calls: list[Call]
    errors: list[str]  # the tracebacks of the actions that failed


@contextmanager
def step_of(caller: Caller, report: Report) -> Iterator[None]:
    scope: AbstractContextManager[Any] = nullcontext()
    if caller.round.uses_requests:
        scope = dynamo.request()
    try:
        with scope:
            yield
    except Exception:
        report.errors.append(traceback.format_exc())


def run_in_thread(caller: Caller, report: Report) -> None:
    for pause_s, action, key in caller.steps():
        time.sleep(pause_s)
        with step_of(caller, report):
            result = action(key)
            if isinstance(result, Coroutine):
                with suppress(StopIteration):
                    result.send(None)  # with a blocking client, this runs it to its end
    report.calls.extend(caller.calls)


async def run_in_task(caller: Caller, report: Report) -> None:
    for pause_s, action, key in caller.steps():
        await asyncio.sleep(pause_s)
        with step_of(caller, report):
            await action(key)
    report.calls.extend(caller.calls)


def run_threads(callers: list[Caller], report: Report) -> None:
    with ThreadPoolExecutor(len(callers)) as threads:
        for future in [threads.submit(run_in_thread, caller, report) for caller in callers]:
            future.result()


async def run_tasks(callers: list[Caller], report: Report) -> None:
    await asyncio.gather(*(run_in_task(caller, report) for caller in callers))


def serve(
    name: str, kind: str, connections: list[Any], run: Callable[[list[Caller], Report], None]
) -> None:
    """Run each round with a new caller for each of the connections."""
    for line in sys.stdin:
        round_, report = msgspec.json.decode(line, type=Round), Report([], [])
        callers = [
            CALLER_CLASSES[kind](name, number, round_, connection)
            for number, connection in enumerate(connections)
        ]
        run(callers, report)
        print(msgspec.json.encode(report).decode(), flush=True)


def main(name: str, kind: str, address: str) -> None:
    with ExitStack() as stack:
        if kind == "tasks":
            loop, client = stack.enter_context(asyncio.Runner()), dynamo.connect_async(address)
            stack.callback(lambda: loop.run(client.close()))
            serve(name, kind, [client] * CALLERS, lambda *task: loop.run(run_tasks(*task)))
        elif kind == "threads":
            serve(name, kind, [stack.enter_context(dynamo.connect(address))] * CALLERS, run_threads)
        elif kind == "redis":
            connections = [stack.enter_context(RedisClient(int(address))) for _ in range(CALLERS)]
            serve(name, kind, connections, run_threads)
        else:
            serve(name, kind, [address] * CALLERS, run_threads)


if __name__ == "__main__":
    main(*sys.argv[1:])
