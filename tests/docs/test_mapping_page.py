"""The calls and commands on the pages for users of other stores work as their rows say."""

from __future__ import annotations

import re

import click
import pytest

import dynamo
import dynamo.sim
from dynamo.cli.group import cli
from tests.support.docs.pages import DOCS

pytestmark = pytest.mark.thorough

PAGE = (DOCS / "getting-started/redis-and-dynamodb.md").read_text("utf-8")
ROWS = re.findall(r"^\| `?([\w ]+).*? \| `(.+?)` \|", PAGE, re.MULTILINE)
# What must hold after each row, by its first name. The rows run in order.
CHECKS = {
    "SET": "kv['k'] == 1",
    "GET": "result == 1",
    "EXISTS": "result is True",
    "SETNX": "result is False and kv['k'] == 1",
    "TTL": "50 < result <= 60",
    "EXPIRE": "result and kv.ttl('k') is None",
    "GETDEL": "result == 1 and 'k' not in kv",
    "DEL": "isinstance(result, dynamo.Written)",
    "MSET": "result.failed == {}",
    "MGET": "result == {'a': 1}",
    "INCRBY": "result is None and kv.counter('n').value == 5",
    "SADD": "kv.set('s').value == {'tea'}",
    "HSET": "kv.map('h').value == {'name': 'Ada'}",
    "WATCH": "result == kv['l'] == [1]",
    "SCAN": "[entry.key for entry in result] == ['a'] and not list(kv.scan('a*'))",
    "keyspace notifications": "result.value == 1",
    "FLUSHDB": "result == 6 and not list(kv.scan())",
    "PutItem": "3590 < orders.ttl(17) <= 3600",
    "GetItem": "result == {'total': 30}",
    "UpdateItem": "orders[17] == {'total': 30, 'paid': True}",
    "attribute_not_exists": "result is False",
    "ConditionExpression": "orders[17] == {}",
    "Query": "[entry.key for entry in result] == [17] and not list(orders.range(10, 17))",
    "Scan": "[(entry.group, entry.key) for entry in result] == [('ada', 17)]",
    "DeleteItem": "17 not in orders",
    "BatchWriteItem": "orders.get_many([18]).found == {18: {}}",
}


def test_each_row_of_the_mapping_works() -> None:
    assert [name for name, _ in ROWS] == list(CHECKS)
    with dynamo.sim.Ring(nodes=3, partitions=8) as ring:
        kv = ring.client()
        names = {"dynamo": dynamo, "kv": kv, "orders": kv.bucket("orders").group("ada")}
        for name, call in ROWS:
            exec(call if call.startswith("with ") else f"result = {call}", names)
            assert eval(CHECKS[name], names), name
        with pytest.raises(dynamo.KeyMissing):
            kv.ttl("k")


def test_the_equivalents_of_riak_and_cassandra_commands_are_valid() -> None:
    page = (DOCS / "getting-started/riak-and-cassandra.md").read_text("utf-8")
    lines = re.findall(r"\| `dynamo ([^`]+)` \|$", page, re.MULTILINE)
    assert len(lines) > 10
    for line in lines:
        command, words = cli, line.split()
        while isinstance(command, click.Group):
            command = command.get_command(click.Context(command), words.pop(0))
        assert command is not None, line
        command.make_context(line, words).close()  # raises UsageError for wrong arguments
