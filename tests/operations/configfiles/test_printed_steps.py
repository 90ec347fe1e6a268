"""The steps that `dynamo config init` prints work in a shell, and so do commands near its files."""

from __future__ import annotations

import pytest

from tests.support.docs.pages import Block, type_in
from tests.support.plugins.ports import port_ranges

pytestmark = [pytest.mark.net, pytest.mark.heavy]

# `follow` runs a command, and then the steps that it prints, up to the first empty line.
SETUP = """\
export DYNAMO_CLUSTER_PARTITIONS=16
follow() { eval "$("$@" | sed -n '/^  /,${/^$/q;p}')"; }
stop() { kill $(jobs -p); wait; }
"""


@pytest.fixture
def shell(tmp_path):
    client, peer = port_ranges(4)
    ports = f"--client-port {client} --peer-port {peer}"
    return lambda text: type_in(
        [Block("sh", 0, SETUP + text.replace("PORTS", ports), "")], tmp_path
    )


def test_a_new_ring_needs_its_key_which_also_works_from_another_directory(shell):
    shell("""\
follow dynamo config init 'my ring' --nodes 3 PORTS
test -z "$(find . -name '*.permit')"
mkdir -p far/away; cd far/away
test "$(dynamo get greeting)" = hello
unset DYNAMO_KEY
if dynamo get greeting --timeout 1s; then false; fi
dynamo node stop -c '../../my ring/n3.toml'
""")


def test_the_steps_for_a_joining_node_select_the_admin_key(shell):
    shell("""\
follow dynamo config init ring PORTS
unset DYNAMO_KEY
eval "$(dynamo config init --join ring/dynamo.toml | sed -n '/^  /,${p;/node start/q}')"
until dynamo status | grep 'not joined'; do sleep 0.2; done
""")


def test_a_ring_without_keys_survives_rewriting_and_can_gain_keys(shell):
    shell("""\
follow dynamo config init ring --nodes 2 --no-auth PORTS
stop
follow dynamo config init ring --nodes 2 --force PORTS
test "$(dynamo get greeting)" = hello
stop
rm ring/*.toml
follow dynamo config init ring --nodes 2 PORTS
test ! -e ring/admin.key
stop
follow dynamo config init ring --nodes 2 --force --secure PORTS
test "$(dynamo get greeting)" = hello
if DYNAMO_KEY= dynamo get greeting --timeout 1s; then false; fi
""")
