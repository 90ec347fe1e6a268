"""A task's put is based on its own reads, and on those of the tasks that it awaits."""

import asyncio
import contextvars
import gc
import weakref
from itertools import product

import pytest

import dynamo
import dynamo.sim
from dynamo.client.causality import tasks
from dynamo.testing import FakeAsyncClient


async def wrapped(call):
    return await call


async def direct(call):
    return await call


async def gather(call):
    return (await asyncio.gather(call, asyncio.sleep(0)))[0]


async def task_group(call):
    async with asyncio.TaskGroup() as group:
        task = group.create_task(call)
    return task.result()


async def wait_for(call):
    return await asyncio.wait_for(asyncio.create_task(call), 60)


async def shield(call):
    return await asyncio.shield(call)


async def create_task(call):
    return await asyncio.create_task(call)


async def nested(call):
    return await gather(task_group(create_task(call)))


async def awaited_late(call):
    task = asyncio.create_task(call)
    while not task.done():
        await asyncio.sleep(0.01)
    return await task


async def wrapped_and_awaited_late(call):
    return await awaited_late(wrapped(call))


AWAITED = (direct, gather, task_group, wait_for, shield, create_task, nested, awaited_late)
WAYS = (*AWAITED, wrapped_and_awaited_late)


@pytest.fixture(scope="module")
def ring():
    with dynamo.sim.Ring(nodes=1, partitions=1, seed=1) as ring:
        yield ring


async def write_elsewhere(kv, key, value):
    with dynamo.request():
        await kv.put(key, value)


def pairs(first, second):
    return [(f"{a.__name__} {b.__name__}", a, b) for a, b in product(first, second)]


def test_two_handlers_never_erase_each_others_update(ring):
    async def add_item(kv, key, read, put, item, seconds):
        cart = await read(kv.get(key))
        await asyncio.sleep(seconds)
        return (await put(kv.put(key, [*cart, item]))).siblings

    async def serve(kv):
        results = {}
        for key, *ways in pairs(WAYS, WAYS):
            await write_elsewhere(kv, key, [])
            handlers = add_item(kv, key, *ways, "jam", 0.1), add_item(kv, key, *ways, "milk", 0.3)
            _, results[key] = await asyncio.gather(*handlers)
        return results

    (results,) = ring.run_async(serve)
    assert results == {key: [["milk"], ["jam"]] for key in results}


def conflicting_pairs(ring, scenario, all_pairs):
    async def run(kv):
        kv = kv.bucket(scenario.__name__)
        return [key for key, *ways in all_pairs if await gather(scenario(kv, key, *ways))]

    return ring.run_async(run)[0]


def test_a_loop_that_reads_before_each_put_has_no_conflict(ring):
    async def loop(kv, key, read, put):
        for number in range(3):
            await write_elsewhere(kv, key, "theirs")
            await read(kv.get(key))
            if siblings := (await put(kv.put(key, number))).siblings:
                return siblings
        return []

    assert conflicting_pairs(ring, loop, pairs(WAYS, WAYS)) == []


def test_the_last_read_counts(ring):
    async def reread(kv, key, first, second):
        await write_elsewhere(kv, key, "old")
        await first(kv.get(key))
        await write_elsewhere(kv, key, "new")
        await second(kv.get(key))
        return (await kv.put(key, "mine")).siblings

    assert conflicting_pairs(ring, reread, pairs(WAYS, AWAITED)) == []


def test_a_put_replaces_the_puts_of_its_tasks(ring):
    async def rewrite(kv, key, first, second):
        await write_elsewhere(kv, key, "old")
        await kv.get(key)
        await asyncio.gather(*(first(kv.put(key, number)) for number in range(3)))
        return (await second(kv.put(key, "last"))).siblings

    assert conflicting_pairs(ring, rewrite, pairs(AWAITED, WAYS)) == []


def test_the_read_of_a_background_task_does_not_replace_a_better_one(ring):
    async def job(kv, key, read, put):
        await write_elsewhere(kv, key, "old")
        await read(kv.get(key))
        await write_elsewhere(kv, key, "cancelled")
        await wrapped_and_awaited_late(kv.get(key))
        return (await put(kv.put(key, "done"))).siblings == ["done", "cancelled"]

    all_pairs = pairs(AWAITED, WAYS)
    assert conflicting_pairs(ring, job, all_pairs) == [key for key, *_ in all_pairs]


def test_a_task_group_does_not_replace_a_read_in_its_body(ring):
    async def job(kv):
        async def status():
            await asyncio.sleep(1)
            await write_elsewhere(kv, "job", "cancelled")
            await kv.get("job")

        await write_elsewhere(kv, "job", "started")
        async with asyncio.TaskGroup() as group:
            group.create_task(status())
            await kv.get("job")
            await asyncio.sleep(40)
            return (await kv.put("job", "done")).siblings

    assert ring.run_async(job) == [["done", "cancelled"]]


@pytest.mark.parametrize("put", WAYS)
def test_a_consumer_uses_its_producers_read_rather_than_their_parents(ring, put):
    async def main(kv):
        queue, key = asyncio.Queue(), f"queue {put.__name__}"

        async def produce():
            await write_elsewhere(kv, key, "new")
            await queue.put(await kv.get(key))
            await queue.join()

        async def consume():
            written = await put(kv.put(key, await queue.get() + "!"))
            queue.task_done()
            return written.siblings

        await write_elsewhere(kv, key, "old")
        await kv.get(key)
        return (await asyncio.gather(consume(), produce()))[0]

    assert ring.run_async(main) == [[]]


def test_a_task_uses_the_read_of_a_creator_that_has_finished(ring):
    async def main(kv):
        saves = []

        async def save_later():
            await asyncio.sleep(5)
            return await kv.put("draft", "mine")

        async def handler():
            await kv.get("draft")
            saves.append(asyncio.create_task(save_later()))

        async def other_handler():
            await asyncio.sleep(1)
            await write_elsewhere(kv, "draft", "theirs")
            await kv.get("draft")

        await write_elsewhere(kv, "draft", "old")
        other = asyncio.create_task(other_handler(), context=contextvars.Context())
        await gather(handler())
        gc.collect()
        return (await asyncio.gather(saves[0], other))[0].siblings

    assert ring.run_async(main) == [["mine", "theirs"]]


def test_each_task_that_awaits_a_shared_read_has_its_own_copy(ring):
    async def main(kv):
        async def add_item(item, delay, work):
            await asyncio.sleep(delay)
            cart = await read
            await asyncio.sleep(work)
            return (await kv.put("shared", [*cart, item])).siblings

        async def load():
            cart = await kv.get("shared")
            await asyncio.sleep(1)
            return cart

        await write_elsewhere(kv, "shared", [])
        read = asyncio.create_task(load())
        return await asyncio.gather(add_item("a", 0, 1), add_item("b", 0, 2), add_item("c", 0.5, 3))

    assert ring.run_async(main)[0][-1] == [["c"], ["b"], ["a"]]


def test_tasks_that_share_their_dependencies_take_no_exponential_time():
    async def main():
        kv, steps = FakeAsyncClient(), {}

        def step(number):
            steps[number] = steps.get(number) or asyncio.create_task(run(number))
            return steps[number]

        async def run(number):
            if number < 2:
                return await kv.get("k", number)
            return sum(await asyncio.gather(step(number - 1), step(number - 2)))

        return await step(80)

    assert asyncio.run(main()) == 23_416_728_348_467_685


def test_a_call_succeeds_at_the_end_of_a_long_chain_of_tasks():
    async def main():
        kv = FakeAsyncClient()

        async def descend(depth):
            return await (asyncio.create_task(descend(depth - 1)) if depth else kv.get("k", "end"))

        return await descend(1_200)

    assert asyncio.run(main()) == "end"


def plain_factory(loop, coroutine, **options):
    return asyncio.Task(coroutine, loop=loop, **options)


@pytest.mark.parametrize("factory", [plain_factory, asyncio.eager_task_factory])
def test_an_applications_task_factory_stays_and_awaited_tasks_count(ring, factory):
    async def add_item(kv, key, read, put, item, seconds):
        cart = await read(kv.get(key))
        await asyncio.sleep(seconds)
        return (await put(kv.put(key, [*cart, item]))).siblings

    async def serve(kv):
        loop, results = asyncio.get_running_loop(), {}
        loop.set_task_factory(factory)
        kv = kv.bucket(factory.__name__)
        for key, *ways in pairs(AWAITED[:-1], WAYS):
            await write_elsewhere(kv, key, [])
            handlers = add_item(kv, key, *ways, "jam", 0.1), add_item(kv, key, *ways, "milk", 0.3)
            _, results[key] = await asyncio.gather(*handlers)
        assert loop.get_task_factory() is factory
        return results

    (results,) = ring.run_async(serve)
    assert results == {key: [["milk"], ["jam"]] for key in results}


def test_finished_tasks_and_dropped_clients_are_freed():
    def count_records():
        gc.collect()
        return sum(isinstance(each, tasks.TaskRecord) for each in gc.get_objects())

    async def main():
        kv, finished, before = FakeAsyncClient(), asyncio.Event(), count_records()

        async def restart(times):
            await kv.get("k")
            if times:
                running[0] = asyncio.create_task(restart(times - 1))
            else:
                finished.set()

        running = [asyncio.create_task(restart(500))]
        await finished.wait()
        assert count_records() - before <= 2 * tasks.ANCESTORS_MAX
        other = FakeAsyncClient()
        await gather(other.get("k"))
        callers = weakref.ref(other._calls.callers)
        del other
        gc.collect()
        assert callers() is None

    asyncio.run(main())
