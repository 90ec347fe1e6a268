"""The monitoring page's steps for a duplicate node name, followed on stand-in hosts."""

import re

import pytest

from tests.support.docs.pages import COMMANDS_TIMEOUT_S, DOCS, Block, commands, three_hosts, type_in
from tests.support.docs.procedures import section

pytestmark = [pytest.mark.heavy, pytest.mark.net, pytest.mark.timeout(COMMANDS_TIMEOUT_S + 60)]

# A clone of n3 accepts a write while it runs alone, and is paused until the ring is back.
START_DUPLICATE = r"""
for i in 1 2 3; do ssh root@10.0.0.$i systemctl stop dynamo@n$i; done
cp -a hosts/10.0.0.3 hosts/10.0.0.9
sed -i -E 's/\.3:(7[01]01)"/.9:\1"/' hosts/10.0.0.9/var/lib/dynamo/n3.toml
ssh root@10.0.0.9 systemctl start dynamo@n3
for i in $(seq 60); do
    dynamo put lone tea --blind --w 1 --url dynamo://10.0.0.9:7001 && break
    sleep 1
done
kill -STOP $(cat hosts/10.0.0.9/n3.unit)
for i in 1 2 3; do ssh root@10.0.0.$i systemctl start dynamo@n$i; done
dynamo health --wait 120s
kill -CONT $(cat hosts/10.0.0.9/n3.unit)
for i in $(seq 60); do
    dynamo health &> health.txt || true
    grep -q taken.jsonl health.txt && break
    sleep 1
done
"""
PROCEDURE = section(DOCS / "operating/monitoring.md", "Duplicate node names")
FIND, EXPORT, STOP, IMPORT = (block.text for block in commands(PROCEDURE))


def follow(folder, *last_steps):
    steps = [
        "export DYNAMO_CLUSTER_PARTITIONS=16\n",
        *(block.text for block in three_hosts()),
        START_DUPLICATE,
        f"{FIND.strip()} &> health.txt || test $? = 5\n",
        EXPORT,
        *last_steps,
        "dynamo get lone --r 3 > after.txt\n",
    ]
    type_in([Block("sh", 0, text, "") for text in steps], folder)


def test_the_duplicate_is_stopped_and_its_write_is_kept(tmp_path):
    follow(tmp_path, STOP, "dynamo get lone --r 3 > before.txt || test $? = 4\n", IMPORT)
    health = " ".join((tmp_path / "health.txt").read_text().split())
    assert "n3 is running twice" in health
    assert ".9:7001 is not serving" in health
    assert "1 key has a write stored only on the duplicate" in health
    assert (tmp_path / "before.txt").read_text() == ""
    assert (tmp_path / "after.txt").read_text().strip() == "tea"


@pytest.mark.slow
def test_the_duplicate_is_kept_and_replicates_its_write(tmp_path):
    stop_active, wait = STOP.replace("10.0.0.9", "10.0.0.3").splitlines(keepends=True)
    (restart,) = re.findall("`(systemctl restart .*)`", PROCEDURE)
    follow(tmp_path, stop_active, f"ssh root@10.0.0.9 {restart}\n", wait)
    assert (tmp_path / "after.txt").read_text().strip() == "tea"
