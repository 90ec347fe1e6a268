"""The gateway's requests for several keys, on a simulated slow link to the ring."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from dynamo.frontends.gateway.batch import _BatchRun
from dynamo.frontends.gateway.conditions import NONE
from dynamo.frontends.gateway.keys import Write, parse_context
from dynamo.frontends.gateway.redis import commands
from dynamo.frontends.gateway.redis.database import Database
from dynamo.frontends.gateway.redis.memory import Reservation
from tests.support.rings.simulated.server_timers import server_ring
from tests.support.rings.simulated.slow_links import limit, values_of

ORDERS = {"large": [20_000] * 40, "small then large": [100] * 70 + [20_000] * 30}


class Unchanged:
    """The gateway's codec passes payloads through."""

    def encode(self, key, value):
        return value

    def decode(self, key, payload):
        return payload


def on_slow_link(function, seed):
    with server_ring(seed=seed) as ring:

        async def run(kv):
            kv._calls.coder = Unchanged()
            await kv.ping()
            limit(ring, kv, 1)
            await function(kv)

        ring.run_async(run)


# With seed 32, a third node announces a frame while the client waits for the other two.
@pytest.mark.parametrize(("order", "seed"), [("large", 32), ("large", 1), ("small then large", 0)])
def test_redis_commands_on_several_keys_succeed_at_1_mbit(order, seed, monkeypatch):
    items = {key.encode(): value for key, value in values_of(ORDERS[order]).items()}
    monkeypatch.setattr(Reservation, "current", lambda: SimpleNamespace(grow_to=lambda *_: None))

    async def run(kv):
        database = Database(kv, "default")
        await commands.mset(database, *(part for item in items.items() for part in item))
        assert await commands.mget(database, *items) == list(items.values())
        assert await commands.exists(database, *items) == len(items)
        large = [key for key, value in items.items() if len(value) > 100]
        assert await commands.delete(database, *large) == len(large)

    on_slow_link(run, seed)


# With seed 0, a small frame arrives between an announcement and the announced frame.
@pytest.mark.parametrize(("order", "seed"), [("large", 0), ("small then large", 0)])
def test_an_http_batch_succeeds_at_1_mbit(order, seed, monkeypatch):
    async def convert_without_a_thread(values, function):
        return function()

    monkeypatch.setattr("dynamo.frontends.gateway.batch.convert", convert_without_a_thread)
    items = {key: b"\0" + value for key, value in values_of(ORDERS[order]).items()}

    async def statuses(kv, steps):
        run = _BatchRun(SimpleNamespace(view=kv, hold=lambda size: None), steps)
        await run.execute()
        return [outcome.status for outcome in run.outcomes.values()]

    async def run(kv):
        puts = [Write(key, value, parse_context(None), NONE, None) for key, value in items.items()]
        assert await statuses(kv, puts) == [204] * len(items)
        assert await statuses(kv, list(items)) == [200] * len(items)

    on_slow_link(run, seed)
