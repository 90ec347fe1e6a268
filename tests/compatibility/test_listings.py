"""Scans, ranges and cursors on a ring that is upgraded from the previous release."""

from __future__ import annotations

import json
import subprocess
import sys
from itertools import islice

import pytest

import dynamo
import dynamo.admin
from dynamo.cli.common import exits
from dynamo.cli.main import main
from dynamo.embedded import processes
from tests.support import ROOT
from tests.support.builds.releases import PREVIOUS, RELEASES, code_of, environment

pytestmark = [pytest.mark.net, pytest.mark.timeout(300), pytest.mark.heavy]

# Prints the keys of a whole scan and of a range, and the cursor after some keys of a scan.
LIST = """
import itertools, json, sys, dynamo
with dynamo.connect(sys.argv[1], timeout=20) as kv:
    scan = kv.scan("cart:")
    list(itertools.islice(scan, 30))
    whole = [x.key for x in kv.scan("cart:")]
    print(json.dumps([whole, [x.key for x in kv.group("g").range()], scan.cursor]))
"""


def test_clients_of_both_releases_list_the_same_keys_at_every_step(monkeypatch) -> None:
    old = code_of(RELEASES[PREVIOUS])
    monkeypatch.setattr(processes, "_environment", lambda: environment(old))
    carts = {f"cart:{number}": number for number in range(100)}
    with dynamo.local(nodes=4, partitions=16) as ring, ring.client(timeout=20, w="all") as kv:
        kv.put_many(carts | {f"private:{number}": number for number in range(3_000)})
        kv.group("g").put_many({number: number for number in range(300)})
        kv.bucket("other").group("cart:7")[1] = 1
        monkeypatch.setattr(processes, "_environment", lambda: environment(ROOT))
        for name in [None, *ring.nodes]:
            if name is not None:
                ring.stop(name)
                ring.start(name)
                ring.wait_converged(timeout=60)
            command = [sys.executable, "-c", LIST, ring.url]
            keys, rows, cursor = json.loads(subprocess.check_output(command, env=environment(old)))
            assert (sorted(keys), rows) == (sorted(carts), list(range(300)))
            with dynamo.admin.connect(ring.url, timeout=20) as admin:
                assert [x.name for x in admin.buckets()] == ["default", "other"]
                assert [x.keys for x in admin.buckets(prefix="cart:7")] == [11, 1]
            top = main(["top", "--prefix", "cart:7", "--url", ring.url])
            assert top == (exits.OK if name == "n4" else exits.REFUSED)
            for via in None, "n1", "n4":
                with ring.client(timeout=20, via=via) as reader:
                    assert [(x.key, x.value) for x in reader.scan("cart:")] == [
                        (key, carts[key]) for key in keys
                    ]
                    resumed = reader.scan("cart:", after=cursor)
                    assert [x.key for x in islice(resumed, 10)] == keys[30:40]
                    assert [x.value for x in reader.group("g").range()] == rows
                    assert reader.group("g").count() == len(rows)
