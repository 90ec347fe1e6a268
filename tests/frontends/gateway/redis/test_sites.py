"""Redis commands in a ring with several sites, and while the ring changes."""

import asyncio

import pytest

import dynamo
from dynamo.core.values.context import peek
from dynamo.frontends.gateway import limits
from dynamo.frontends.gateway.access import Clients
from dynamo.frontends.gateway.limits import Budget
from dynamo.frontends.gateway.redis.commands import COMMANDS
from dynamo.frontends.gateway.redis.database import Database
from dynamo.frontends.gateway.redis.memory import Reservation
from dynamo.frontends.gateway.redis.replies import ReplyError
from dynamo.frontends.gateway.redis.transactions import Transaction
from dynamo.sim import Ring
from tests.support.servers.redis_client import RedisClient, redis_listener

pytestmark = pytest.mark.thorough

SMALL = {"n": 1, "partitions": 4}
EXPIRY_CHANGES = ["EXPIRE k 9000", "PEXPIRE k 1", "GETEX k EX 9000", "PERSIST k"]
EXPIRY_CHANGES += ["MULTI GET k, PERSIST k, EXPIRE k 9000"]


class SimulatedGateway:
    """Runs commands on database 0 of a simulated ring, without a connection."""

    def __init__(self, ring, allows_nx=None, **options):
        self._ring = ring
        client = Clients(lambda key: ring.async_client(timeout=5, **options), None).find(b"")
        self._database = Database(client, "redis0", allows_nx)

    async def run(self, line):
        name, *arguments = line.encode().split(b" ")
        try:
            with Reservation(Budget(limits.BUFFERED_BYTES_MAX, "bytes")):
                if name == b"MULTI":
                    return await self._transact(b" ".join(arguments).split(b", "))
                return await COMMANDS[name.lower()].run(self._database, *arguments)
        except ReplyError as error:
            return error.code

    async def _transact(self, lines):
        transaction = Transaction(0)
        for line in lines:
            transaction.add(line.split(b" "))
        return await transaction.call(self._database).run(self._database)

    def __call__(self, line):
        return self._ring.run_async(lambda _: self.run(line))[0]


@pytest.fixture
def sites():
    with Ring(sites={"eu": 1, "us": 1}, **SMALL) as ring:
        ring.client().bucket("redis0").set_properties(conflicts="newest")
        ring.wait_converged()
        yield ring, SimulatedGateway(ring, site="eu"), SimulatedGateway(ring, site="us")


def run_while_cut_off(ring, *steps):
    """Run each gateway's command a second after the last, and then reconnect the sites."""
    ring.wait_converged()
    ring.cut_off("us")
    for gateway, line in steps:
        ring.advance(1)
        gateway(line)
    ring.heal()
    ring.wait_converged()


@pytest.mark.parametrize(
    "delete", ["DEL k", "UNLINK other k", "GETDEL k", "MULTI GET k, DEL k", "MULTI DEL k, DEL j"]
)
def test_a_later_delete_removes_a_value_that_has_not_reached_its_site(sites, delete):
    ring, eu, us = sites
    run_while_cut_off(ring, (eu, "SET k stale"), (us, delete))
    assert (eu("GET k"), us("GET k")) == (None, None)


def test_a_later_value_survives_the_delete_of_an_absent_key(sites):
    ring, eu, us = sites
    assert us("DEL other") == 0
    run_while_cut_off(ring, (us, "DEL k"), (eu, "SET k fresh"))
    assert us("GET k") == b"fresh"


def test_deleting_an_absent_key_stores_nothing_in_a_bucket_with_siblings():
    with Ring(1, **SMALL) as ring:
        assert SimulatedGateway(ring)("DEL k") == 0
        assert peek(bytes(ring.client().bucket("redis0").read("k").context)) == {}


@pytest.mark.parametrize("change", EXPIRY_CHANGES)
@pytest.mark.parametrize(("write", "value"), [("DEL k", None), ("SET k new", b"new")])
def test_an_expiry_change_does_not_undo_a_write_in_another_site(sites, change, write, value):
    ring, eu, us = sites
    eu("SET k old EX 3600")
    run_while_cut_off(ring, (eu, write), (us, "EXPIRE k 3600"), (us, change))
    assert (eu("GET k"), us("GET k")) == (value, value)


@pytest.mark.parametrize("value", ["old", ""])
def test_setting_an_equal_value_is_a_new_write(sites, value):
    ring, eu, us = sites
    eu(f"SET k {value}")
    run_while_cut_off(ring, (eu, "DEL k"), (us, f"SET k {value} XX KEEPTTL"))
    assert eu("GET k") == value.encode()


def test_nx_needs_its_option_with_several_sites(sites):
    ring, eu, _ = sites
    assert [eu("SET k v NX"), eu("SETNX k v"), eu("GET k")] == ["UNSUPPORTED", "UNSUPPORTED", None]
    assert SimulatedGateway(ring, True)("SET k v NX") == "OK"


@pytest.mark.parametrize(
    ("allows_nx", "always_available", "reply"),
    [
        (None, False, "OK"),
        (None, True, "UNSUPPORTED"),
        (True, True, "OK"),
        (False, False, "UNSUPPORTED"),
    ],
)
def test_nx_in_one_site(allows_nx, always_available, reply):
    with Ring(1, **SMALL) as ring:
        gateway = SimulatedGateway(ring, allows_nx, always_available=always_available)
        assert gateway("SET k v NX") == reply


def test_a_running_gateway_refuses_nx_while_there_is_a_second_site():
    with Ring(1, **SMALL) as ring:
        gateway = SimulatedGateway(ring)
        assert gateway("SET a v NX") == "OK"
        ring.add_node(site="us")
        for replicas, reply in ((1, "UNSUPPORTED"), (0, "OK")):
            ring.set_replicas(replicas, "us")
            for _ in range(3):  # a client refreshes its ring only while it is in use
                ring.advance(1)
                gateway("GET a")
            assert gateway("SET b v NX") == reply


def test_counters_and_logouts_are_correct_while_a_node_joins():
    with Ring(3, partitions=8) as ring:
        gateways = [SimulatedGateway(ring) for _ in range(2)]
        joining, totals, rounds = ring.add_node(), [], 0
        ring.advance(1)
        ring._commit([{"verb": "join", "node": joining}])  # `change` would wait for the transfers

        async def use(_):
            first, second = gateways
            await first.run(f"SET session{rounds} in EX 3600")
            replies = await asyncio.gather(
                first.run(f"DEL session{rounds}"),
                second.run(f"EXPIRE session{rounds} 3600"),
                *(gateway.run("INCR visits") for gateway in gateways),
            )
            totals.extend(replies[2:])

        table = ring.world.table
        while not any(joining in table.owners(number) for number in range(table.partitions)):
            ring.run_async(use)
            rounds, table = rounds + 1, ring.world.table
        ring.wait_converged()
        assert rounds > 1
        assert sorted(totals) == [*range(1, 2 * rounds + 1)]
        assert gateways[0]("KEYS *") == [b"visits"]


@pytest.mark.net
@pytest.mark.slow
@pytest.mark.timeout(400)
def test_a_listener_keeps_its_sessions_and_logouts_when_a_site_is_added():
    with dynamo.local(nodes=1, durability="memory", first_site="eu", **SMALL) as ring:
        with ring.client(timeout=30) as kv:
            kv.bucket("redis0").set_properties(conflicts="newest")
        with redis_listener(ring.url, allows_nx=None) as first, RedisClient(first.port) as eu:
            assert eu.pipeline(("SET", "ada", "in", "NX"), ("SETNX", "bob", "in")) == ["OK", 1]
            ring.add_node(site="us")
            ring.set_replicas(1, "us")
            ring.wait_converged(90)
            with redis_listener(ring.url, site="us") as second, RedisClient(second.port) as us:
                assert us("GET", "ada") == b"in"
                ring.cut_off("us")
                assert (eu("DEL", "ada"), us("EXPIRE", "ada", 3600)) == (1, 1)
                ring.heal()
                ring.wait_converged(90)
                assert [x("MGET", "ada", "bob") for x in (eu, us)] == [[None, b"in"]] * 2
            assert "--redis-allow-nx" in eu("SET", "eve", "in", "NX").text


@pytest.mark.parametrize("change", EXPIRY_CHANGES)
def test_an_expiry_change_does_not_undo_a_logout_in_a_bucket_that_keeps_siblings(change):
    with Ring(sites={"eu": 1, "us": 1}, **SMALL) as ring:
        eu, us = SimulatedGateway(ring, site="eu"), SimulatedGateway(ring, site="us")
        assert eu("SET k ada EX 600") == "OK"
        ring.wait_converged()
        ring.cut_off("us")
        assert eu("DEL k") == 1
        assert us(change)
        ring.heal()
        ring.wait_converged()
        assert [eu("GET k"), us("GET k")] == [None, None]
