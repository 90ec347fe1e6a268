"""`dynamo bucket list --all` and `dynamo top`."""

import pytest

import dynamo
from dynamo.cli.common import exits
from dynamo.cli.common.shared import Shell
from dynamo.core.admin.usage import PAGE_ROWS
from dynamo.core.base import messages as m
from dynamo.core.cluster.access import Rights
from dynamo.core.cluster.items import AccessKeyRecord
from dynamo.core.cluster.ring import full_key
from tests.support.commands import run_json, run_text

pytestmark = pytest.mark.thorough

MANY = 3 * PAGE_ROWS + 1
SHOP = full_key(b"shop", b"").hex()


@pytest.mark.parametrize(
    ("grant", "query", "lacks"),
    [
        (("read", "shop", ""), f"top {SHOP} 0000", ""),
        (("read", "shop", ""), f"hot {SHOP}", ""),
        (("read", "shop", ""), f"top  {SHOP}", "read"),
        (("read", "shop", ""), "hot", "read"),
        (("read", "shop", "a"), f"hot {SHOP}", "read"),
        (("admin", "", ""), "top  0000", "read"),
        (("read", "", ""), "usage 0000", "metrics"),
        (("metrics", "", ""), "usage 0000", ""),
        (("metrics", "", ""), "compact", "admin"),
    ],
)
def test_queries_require_their_role(grant, query, lacks):
    assert (
        Rights("app", AccessKeyRecord(1, ("x" * 40,), (grant,))).missing_role(m.Status(1, 1, query))
        == lacks
    )


@pytest.fixture(scope="module")
def ring():
    with dynamo.local(4, durability="memory", partitions=8) as ring, ring.client(timeout=10) as kv:
        kv.bucket("many").put_many({f"k{i}": i for i in range(MANY)}).check()
        shop = kv.bucket("shop")
        shop.put_many({b"\xff[red]": bytes(9000), "second": bytes(5000), "gone": 1}).check()
        del shop["gone"]
        shop.put("expired", bytes(20_000), ttl=0.001)
        for i in range(3):
            shop.group("g").put("conflict", i, context=None)
        ring.wait_converged()
        yield ring


@pytest.mark.net
class TestOnARing:
    def test_top_keys(self, ring, capsys):
        def top(*options):
            return run_json(capsys, "top", *options, "--url", ring.url)["keys"]

        assert [key["bytes"] // 1000 for key in top("--limit", "2")] == [9, 5]
        assert [
            (x["group"], x["key"], x["siblings"]) for x in top("--by", "siblings", "-b", "shop")
        ] == [("g", "conflict", 3)]
        assert [key["key"] for key in top("--by", "conflicts")] == ["conflict"]
        assert [key["key"] for key in top("-b", "shop", "--prefix", "s")] == ["second"]
        with ring.client(timeout=10) as kv:
            for _ in range(400):
                kv.bucket("many").get("k7")
        assert top("--by", "requests")[0]["key"] == "k7"
        assert "second" in run_text(capsys, "top", "--url", ring.url)[0]

    @pytest.mark.parametrize("query", ["usage", "usage ffff", "top x 0000", "hot x"])
    def test_malformed_queries_get_an_error(self, ring, query):
        with Shell(True, ring.url, 10.0) as shell:
            assert list(shell.connection.query(query)["n1"]) == ["error"]

    def test_every_live_key_is_counted_once_or_the_command_fails(self, ring, capsys):
        command = ("bucket", "list", "--all", "--url", ring.url, "--timeout", "1")
        buckets = run_json(capsys, *command, "--timeout", "10")["buckets"]
        assert {one["bucket"]: one["keys"] for one in buckets} == {"many": MANY, "shop": 3}
        assert 14_000 < buckets[1]["bytes"] < 15_000
        ring.kill("n2")
        assert run_json(capsys, *command)["buckets"] == buckets
        ring.kill("n3")
        ring.kill("n4")
        run_text(capsys, *command, code=exits.UNHEALTHY)
