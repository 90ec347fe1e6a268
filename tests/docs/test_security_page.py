"""Follows the procedures of `security.md` whose commands are in its text."""

from __future__ import annotations

import json
import os
import re
import shutil
from pathlib import Path

import pytest

from dynamo.admin.progress import wait_until
from tests.support.docs.pages import DOCS, commands
from tests.support.rings.processes.operator_ring import remove_from_url, run, succeed
from tests.support.rings.processes.operator_ring import ring as operator_ring  # noqa: F401
from tests.support.rings.processes.secure import ring  # noqa: F401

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
    remove_from_url("n2")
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


def test_a_stolen_container_loses_both_shared_keys(operator_ring):  # noqa: F811
    nodes = operator_ring.create(shares_key=True)
    rotate, revoke_old = inline_commands("Rotate an access key")
    shutil.copy2("ring/admin.key", "stolen.key")
    remove_from_url("n2")
    succeed(rotate.replace("shop", "admin"))
    nodes.assert_serves("admin.new.key")
    shutil.copy2("admin.new.key", "ring/admin.key")
    succeed(revoke_old.replace("shop", "admin"), rotate.replace("shop", "nodes"))
    nodes.shared_key = "nodes.new.key"
    for name in ("n1", "n3"):
        nodes.restart(name)
        succeed("health --wait 60s")
    succeed(revoke_old.replace("shop", "nodes"))
    assert wait_until(lambda: re.search("n2 .*DOWN", run("status").out), 60, 0.2)
    succeed("cluster remove n2 --yes", "cluster commit --yes --wait")
    nodes.assert_serves()
    assert not nodes.serves("stolen.key")


def test_renewing_the_secret_locks_out_the_key_files_that_were_not_named(nodes):
    renew, check = inline_commands("Renew the secret of a stopped ring")
    shutil.copy2("shop.key", "second.key")
    nodes.kill(*NODES)
    succeed(renew)
    for name in NODES:
        shutil.copy2("ring/cluster.secret", name)
    nodes.start(*NODES)
    succeed(check)
    await_access("shop.key")
    assert not works("second.key")

    (update,) = [x for x in inline_commands("Problems during a rotation") if "keys update" in x]
    succeed(update)
    await_access("second.key")
