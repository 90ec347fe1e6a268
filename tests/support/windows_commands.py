"""Tests of the commands and public names, which run under Wine and in an imitation of Windows."""

import json

import pytest

import dynamo
from dynamo.cli.command_table import COMMANDS, POSIX_ONLY
from dynamo.cli.common import exits
from tests.support.docs import public_api
from tests.tools.command_reference import all_commands

# They run in this order, in the directory above that of a ring with authentication.
WORKING = """
version
docs tutorial
docs --search quorum
completion bash
health --wait 60s
status
doctor
ring --svg ring.svg
hints
links
gossip
metrics n1
put greeting hello
put greeting goodbye --blind
siblings greeting
resolve greeting --value héllo→
get greeting
explain greeting
add door locked -g home --ttl 1h
touch door -g home --ttl 2h
ttl door -g home
range home --values
watch greeting --count 1
scan --values
top
bucket set people --ttl 1d
bucket show people
bucket list --all
export saved.jsonl
import saved.jsonl --into people
bucket clear people --yes
delete greeting
repair
quarantine
config init new --nodes 3 --secure
config init --join new/n1.toml
config check new/n1.toml new/n4.toml
config show -c new/n1.toml
keys init secrets
keys new app --allow read
keys list
keys change app --allow read
keys rotate app --out app-2.key
keys revoke app --old
keys update new/cluster.secret new/admin.key
keys renew new/cluster.secret new/admin.key
keys admit new/n4.key
cluster join n4 --dry-run
cluster leave n3 --dry-run
cluster remove n3 --dry-run
cluster replace n3 n4 --dry-run
cluster replicas 2 --dry-run
cluster scatter-width 4 --dry-run
cluster clear
cluster reweight n1 2
cluster plan
cluster commit --yes --wait
tasks
transfers
secret status ring/cluster.secret
secret install ring/cluster.secret ring/admin.key
secret use ring/cluster.secret --yes
secret retire ring/cluster.secret ring/admin.key
sim run --profile calm --seeds 0..1
sim replay 0 --profile calm
sim shrink 0 --profile calm
sim coverage --profile calm --count 1
sim zoo hint-erased-on-send
""".strip().splitlines()
# The lines that do not exit with 0, on Linux either.
CODES = {
    "quarantine": exits.ABSENT,
    "cluster remove n3 --dry-run": exits.REFUSED,  # it is running
    "sim shrink 0 --profile calm": exits.FAILED,
}
PARTLY_REFUSED = [
    "config init copy --from-backup saved",
    "config check node/dynamo.toml",  # its node has a data directory
]
PUBLIC_NAMES = """
from tests.support.applications.as_windows import imitate
imitate()
import importlib, pydoc, sys
from unittest import mock
import dynamo

for name in sys.argv[1:]:
    exec(f"from {name} import *")
    pydoc.render_doc(importlib.import_module(name))
assert issubclass(dynamo.NodeFailed, dynamo.DynamoError)
with mock.patch("dynamo.local"):
    pass
try:
    dynamo.local(path="data")
except dynamo.ConfigurationError as error:
    print(error)
"""


def run_lines(windows, lines, url=""):
    """Return the exit code and the output of each command line."""
    return json.loads(
        windows("-m", "tests.support.applications.as_windows", url=url, stdin=json.dumps(lines))
    )


def is_refusal(code, output):
    return code == exits.USAGE and all(x in output for x in ("Linux", "WSL", "container"))


class WindowsCommandTests:
    """The tests. A subclass runs them with the `windows` fixture of its file."""

    def test_every_public_name_exists_and_only_starting_a_ring_fails(self, windows, tmp_path):
        message = windows("-c", PUBLIC_NAMES, *public_api.PACKAGES)
        assert "Linux" in message
        assert "WSL" in message
        assert not (tmp_path / "data").exists()

    def test_commands_that_need_linux_say_so_and_the_others_show_help(self, windows):
        paths = all_commands()
        refused = [path for path in paths if path.split()[0] in POSIX_ONLY]
        lines = [f"{path} --help" for path in paths]
        for line, (code, output) in run_lines(windows, [*refused, *lines]).items():
            if line.removesuffix(" --help") in refused:
                assert is_refusal(code, output), output
            else:
                assert code == exits.OK, output

    def test_options_and_inputs_that_need_linux_say_so(self, windows, tmp_path):
        (tmp_path / "saved").mkdir()
        assert run_lines(windows, ["config init node"])["config init node"][0] == exits.OK
        (tmp_path / "node/n1").mkdir()
        (tmp_path / "node/n1/ENGINE").write_text("sqlite\n")
        for code, output in run_lines(windows, PARTLY_REFUSED).values():
            assert is_refusal(code, output), output
        assert not (tmp_path / "copy").exists()

    def test_tab_completion_offers_the_commands_that_work(self, windows):
        lines = ["complete ''", *(f"complete {name} -" for name in COMMANDS)]
        results = run_lines(windows, lines)
        assert {line: x for line, x in results.items() if x[0] != exits.OK} == {}
        offered = {line.removeprefix("plain,") for line in results[lines[0]][1].split()}
        assert offered == {*COMMANDS} - {*POSIX_ONLY}

    @pytest.mark.net
    @pytest.mark.heavy
    def test_all_other_commands_work_against_linux_nodes(self, windows, tmp_path):
        with dynamo.local(nodes=3, path=tmp_path / "ring", partitions=8, auth=True) as ring:
            ring.add_node()
            results = run_lines(windows, WORKING, ring.url)
        assert [f"{x}: {y}" for x, y in results.items() if y[0] != CODES.get(x, exits.OK)] == []
        assert "h\xe9llo" in results["get greeting"][1]
