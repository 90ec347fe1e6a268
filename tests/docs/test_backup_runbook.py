"""The procedures of the backup page work after ring changes and on a damaged disk.

`test_pages.py` runs the whole page on an unchanged, healthy ring.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

import dynamo
from dynamo.cli.common import exits
from tests.support.commands import Out, run_json, run_text
from tests.support.pages import (
    COMMANDS,
    COMMANDS_TIMEOUT_S,
    DOCS,
    Block,
    blocks,
    check_output,
    commands,
    script,
    three_hosts,
    type_in,
)
from tests.support.procedures import section

PAGE = DOCS / "operating/backup-and-repair.md"
DRILL = section(PAGE, "Create a staging ring from a backup")
ADD_N4 = """\
dynamo config init --join prod/n1.toml --hosts 10.0.0.4
dynamo-hosts.sh add prod/n4.toml
"""
REUSE_N4_TO_REPLACE_N3 = f"""\
dynamo put tea 3 --bucket prices
{ADD_N4}
dynamo cluster join n4
dynamo cluster commit --yes --wait
dynamo cluster leave n4
dynamo cluster commit --yes --wait
ssh root@10.0.0.4 'systemctl disable --now dynamo@n4 && cd /var/lib/dynamo && rm -r n4 n4.*'
dynamo keys revoke n4
rm prod/n4.*
{ADD_N4}
dynamo cluster replace n3 n4
dynamo cluster commit --yes --wait
ssh root@10.0.0.3 systemctl disable --now dynamo@n3
dynamo put jam 5 --bucket prices
dynamo backup saved --fetch
"""

pytestmark = [pytest.mark.net, pytest.mark.timeout(COMMANDS_TIMEOUT_S + 60), pytest.mark.heavy]


def shell(text: str) -> Block:
    return Block("sh", 0, text, "")


def test_the_drill_works_after_a_node_was_replaced_and_another_added(
    tmp_path: Path, capsys: Out
) -> None:
    with dynamo.local(nodes=3, partitions=8) as ring:
        with ring.client(timeout=30) as kv:
            kv.bucket("prices").put_many({"tea": 3, "jam": 5})
        ring.change([{"verb": "replace", "node": "n3", "by": ring.add_node("n4")}])
        ring.change([{"verb": "join", "node": ring.add_node("n10")}])
        run_json(capsys, "backup", str(tmp_path / "saved"), "--fetch", "--url", ring.url)
    shown = DRILL.replace(" and staging/n3.toml", ", staging/n4.toml and staging/n10.toml")
    shown = shown.replace("all 3 nodes", "all 4 nodes")
    check_output(shown, COMMANDS, type_in(script(DRILL), tmp_path))


@pytest.mark.slow
def test_the_drill_works_beside_a_ring_that_has_reused_a_name(tmp_path: Path) -> None:
    setup = [shell("export DYNAMO_CLUSTER_PARTITIONS=8\n"), *three_hosts()]
    setup += [shell(REUSE_N4_TO_REPLACE_N3), shell("unset DYNAMO_CLUSTER_PARTITIONS\n")]
    printed = type_in([*setup, *script(DRILL), shell("dynamo health --wait 60s\n")], tmp_path)
    check_output(DRILL.replace("staging/n3.toml", "staging/n4.toml"), COMMANDS, printed)


@pytest.mark.slow
def test_a_staging_ring_is_restored_on_several_hosts_after_a_replacement(
    tmp_path: Path, capsys: Out
) -> None:
    with dynamo.local(nodes=3, partitions=8) as ring:
        with ring.client(timeout=30) as kv:
            kv.put("tea", "restored")
        ring.change([{"verb": "replace", "node": "n2", "by": ring.add_node("n4")}])
        run_json(capsys, "backup", str(tmp_path / "saved"), "--fetch", "--url", ring.url)
    *typed, health = commands(section(PAGE, "A staging ring on several hosts"))
    read = shell(health.text.replace("health --wait 60s", "get tea"))
    printed = type_in([*typed, health, read], tmp_path)
    assert printed.count("now belongs to a separate ring") == 3
    assert "\nHEALTHY" in printed
    assert "\nrestored\n" in printed


def test_lost_keys_are_recovered_from_a_backup(tmp_path: Path, capsys: Out) -> None:
    pytest.importorskip("rocksdict")
    text = section(PAGE, "Recover lost keys").partition("\n### ")[0]
    values = {f"key{number}": os.urandom(200).hex() for number in range(500)}
    with dynamo.local(nodes=1, path=tmp_path / "ring", partitions=8, engine="rocksdb") as ring:
        with ring.client(timeout=30) as kv:
            kv.put_many(values)
        run_json(capsys, "backup", str(tmp_path / "saved"), "--fetch", "--url", ring.url)
        ring.stop("n1")
        table = max((ring.path / "n1").rglob("*.sst"), key=lambda file: file.stat().st_size)
        with table.open("r+b") as file:
            file.seek(40_960)
            file.write(bytes(4_096))
        ring.start("n1")
        run_text(capsys, "repair", "--scrub", "--url", ring.url, code=exits.UNHEALTHY)
        report, _ = run_text(capsys, "health", "--url", ring.url, code=exits.UNHEALTHY)
        start, _, end = blocks(text)[0].text.partition("16 keys in partitions 2 and 3")
        assert report.startswith(start)
        assert end.removesuffix(" ...\n") in " ".join(report.split())

        printed = type_in([shell(f"export DYNAMO_URL='{ring.url}'\n"), *script(text)], tmp_path)
        shown = text.replace("2 keys, ", "500 keys, ").replace("2 lines", "500 lines")
        check_output(shown, COMMANDS, printed)
        with ring.client(timeout=30) as kv:
            assert {key: kv.get(key) for key in values} == values
