"""Expiring keys across a downgrade to 0.6.0, which has another index and releases no values."""

import json

import pytest

import dynamo
import dynamo.admin
from dynamo.cli.main import main
from dynamo.embedded import processes
from tests.support import ROOT
from tests.support.builds.releases import RELEASES, code_of, environment
from tests.support.waiting import until

pytestmark = [pytest.mark.net, pytest.mark.timeout(300), pytest.mark.heavy]
SETTINGS = {"partitions": 4, "timeout_ms_max": 600, "background_timeout_ms": 600}


@pytest.mark.parametrize("engine", [pytest.param("rocksdb", marks=pytest.mark.rocksdb), "sqlite"])
def test_expired_keys_are_purged_after_a_downgrade_and_an_upgrade(engine, monkeypatch, capsys):
    def start_n3(code):
        monkeypatch.setattr(processes, "_environment", lambda: environment(code))
        ring.start("n3")

    def stored_keys():
        return [node.keys for node in admin.status().nodes]

    def is_released():
        main(["explain", "released", "--json", "--url", ring.url])
        values = json.loads(capsys.readouterr().out)["values"]
        return [(x["deleted"], x["bytes"]) for x in values] == [(False, 0)]

    options = SETTINGS | {"engine": engine, "durability": "interval", "exchange_ms": 500}
    with (
        dynamo.local(3, **options) as ring,
        ring.client(timeout=20) as kv,
        dynamo.admin.connect(ring.url) as admin,
    ):
        kv.put("released", "v", ttl=3, pw="all")
        kv.put("kept", "v", ttl=3_600, pw="all")
        ring.stop("n3")
        until(is_released)
        start_n3(code_of(RELEASES["0.6.0"]))
        until(lambda: stored_keys() == [1, 1, 1])

        until(lambda: kv.put_many({"a": 1, "b": 2}, ttl=2, pw="all").failed == {})
        kv.put("kept", "permanent", pw="all")
        ring.stop("n3")
        start_n3(ROOT)
        until(lambda: stored_keys() == [1, 1, 1])
        assert [(entry.key, entry.value) for entry in kv.scan()] == [("kept", "permanent")]
