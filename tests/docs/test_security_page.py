"""Follows procedures of `security.md` whose commands are in its text."""

from __future__ import annotations

import json
import os
import re
from pathlib import Path

import pytest

from dynamo.admin.progress import wait_until
from tests.support.operator_ring import run, succeed
from tests.support.pages import DOCS, commands
from tests.support.secure_ring import ring  # noqa: F401

pytestmark = [pytest.mark.net, pytest.mark.heavy, pytest.mark.timeout(300)]

PAGE = (DOCS / "operating/security.md").read_text("utf-8").replace("prod/", "ring/")
NODES = ("n1", "n2", "n3")


def section(heading):
    return PAGE.split(f"## {heading}\n")[1].split("\n##")[0]


def inline_commands(heading):
    return re.findall(r"`(dynamo [^`]+)`", section(heading))


def works(key):
    return run(f"get tea --timeout 2s --url {os.environ['DYNAMO_URL']}?key={key}").out == "green\n"


def await_access(key, expected=True):
    assert wait_until(lambda: works(key) == expected, 30, 0.2), key


@pytest.fixture
def nodes(ring):  # noqa: F811
    ring.start(*NODES)
    ring.await_health()
    succeed("put tea green --w all", "keys new shop --allow read:default")
    await_access("shop.key")
    return ring


def test_a_client_key_is_rotated_and_then_revoked(nodes):
    rotate, revoke_old = inline_commands("Rotate an access key")
    succeed(rotate)
    await_access("shop.new.key")
    assert works("shop.key")
    succeed(revoke_old)
    await_access("shop.key", False)
    assert works("shop.new.key")

    revoke, show = inline_commands("Revoke a stolen client key")
    succeed(revoke)
    await_access("shop.new.key", False)
    assert re.search("shop +revoked", succeed(show).out)


def test_a_stolen_machine_that_keeps_running_gets_no_new_secret(nodes):
    stolen = Path("n2/cluster.secret").read_text()
    (revoke,) = inline_commands("Lock out a stolen machine")
    succeed(revoke)
    assert wait_until(lambda: re.search("n2 .*DOWN", run("status").out), 60, 0.2)
    succeed("cluster remove n2 --yes", "cluster commit --yes --wait")
    for block in commands(section("Rotate the ring's secret")):
        succeed(*block.text.splitlines())
    phases = json.loads(succeed("secret status ring/cluster.secret --json").out)["nodes"]
    assert phases == {"n1": "current", "n3": "current"}
    assert Path("n2/cluster.secret").read_text() == stolen != Path("n1/cluster.secret").read_text()
    nodes.await_health()
    await_access("shop.key")
