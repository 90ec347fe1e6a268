"""The procedures on backups and disks work in their variants, and after changes and damage.

`test_pages.py` runs the whole pages on an unchanged, healthy ring.
"""

from __future__ import annotations

import json
import os
import re
from contextlib import closing
from pathlib import Path

import pytest

import dynamo
from dynamo.cli.common import exits
from tests.support.commands import Out, run_json, run_text
from tests.support.docs.pages import (
    COMMANDS,
    COMMANDS_TIMEOUT_S,
    DOCS,
    Block,
    blocks,
    check_output,
    script,
    three_hosts,
    type_in,
)
from tests.support.docs.procedures import section
from tests.support.hosts.deployment import Deployment

PAGE = DOCS / "operating/backup-and-repair.md"
DRILL = section(PAGE, "Create a staging ring from a backup").partition("\n### ")[0]
FEW_PARTITIONS = "export DYNAMO_CLUSTER_PARTITIONS=8\n"
PRICES = "dynamo put tea 3 --bucket prices\ndynamo put jam 5 --bucket prices\n"
SALVAGE_N3 = """\
ssh root@10.0.0.3 systemctl stop dynamo@n3
ssh root@10.0.0.3 /opt/dynamo/bin/dynamo salvage /var/lib/dynamo/n3 > left.jsonl
ssh root@10.0.0.3 systemctl start dynamo@n3
grep -F '"bucket":"prices","key":"tea"' left.jsonl | dynamo import -
dynamo get tea --bucket prices
"""
EMPTY_N2_FOR_SQLITE = r"""
dynamo repair
ssh root@10.0.0.2 systemctl stop dynamo@n2
ssh root@10.0.0.2 mv -T /var/lib/dynamo/n2 /var/lib/dynamo/n2.old
ssh root@10.0.0.2 "sed -i '/^\[node\]/a engine = \"sqlite\"' /var/lib/dynamo/n2.toml"
"""
ADD_N4 = """\
dynamo config init --join prod/n1.toml --hosts 10.0.0.4
dynamo hosts add prod/n4.toml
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


def check_printed(printed, *expected):
    """Check that these texts were printed in this order. "..." stands for any text."""
    shown = "".join(f"```sh\n```\n<!-- output -->\n```text\n{x}\n```\n" for x in expected)
    check_output(shown, COMMANDS, printed)


def check_drill(printed, files, nodes):
    restored = (
        ".../staging/n1 holds the ... that n1 had ... ago.\n"
        "The node now belongs to a separate ring, which cannot connect to the original ring."
    )
    healthy = f"HEALTHY: all {nodes} nodes are up, with no pending hints."
    check_printed(printed, f"Wrote {files}.", restored, healthy, "n1 has stopped, after ...")
    check_output(DRILL, COMMANDS, printed)


def test_a_node_is_restored_and_another_is_salvaged(tmp_path):
    headings = "Take a backup", "Restore one node", "Export and import", "Manual repair"
    backup, *rest = (script(section(PAGE, heading)) for heading in headings)
    typed = [shell(FEW_PARTITIONS), *three_hosts(), shell(PRICES), *backup]
    typed += [shell("dynamo verify saved\n"), *(block for part in rest for block in part)]
    typed += [shell("dynamo repair status\n"), shell(SALVAGE_N3)]
    in_sync = "... partitions are in sync on all replicas; ..."
    check_printed(
        type_in(typed, tmp_path),
        "3 nodes backed up to this machine, and verified.",
        "The backup is intact, and has 2 keys.",
        ".../n2 holds the 2 keys that n2 had ... ago.",
        "The previous data directory was moved to .../n2.before-1.",
        in_sync,
        "2 keys, ... in shop.jsonl.",
        "2 lines: 0 written, 2 already present.",
        in_sync,
        "Every key checked so far has an intact replica.",
        "2 keys, ...",
        "1 line: ...",
        "3",
    )
    assert not [*tmp_path.glob("hosts/*/root/n2-backup")], "the copy contains the ring's secret"


@pytest.mark.slow
def test_a_restored_node_ends_healthy_without_a_key_that_was_purged(tmp_path):
    with closing(Deployment(tmp_path)) as ring:
        ring.create()
        ring.run("dynamo backup saved --fetch")
        ring.write({"key4": None})
        ring.await_purge()
        for heading in ("Restore one node", "Quarantined keys"):
            for block in script(section(PAGE, heading)):
                ring.run(block.text)
        kept = (ring.folder / "kept.jsonl").read_text().splitlines()
        assert [json.loads(line)["key"] for line in kept] == ["key4"]
        ring.verify("n1", "n2", "n3")


def test_an_empty_node_is_rebuilt_with_the_other_engine(tmp_path):
    pytest.importorskip("rocksdict")
    text = section(DOCS / "operating/disks.md", "Change the engine")
    typed = [shell(FEW_PARTITIONS), *three_hosts(), shell(PRICES + EMPTY_N2_FOR_SQLITE)]
    printed = type_in([*typed, script(text)[-1]], tmp_path)
    check_output(text, COMMANDS, printed)
    check_printed(
        printed.partition("systemctl start dynamo@n2")[2],
        "HEALTHY: all 3 nodes are up, with no pending hints.",
        "n2 started with an empty data directory, ... this is expected and needs no action: ...",
    )


def test_the_drill_works_after_a_node_was_replaced_and_another_added(
    tmp_path: Path, capsys: Out
) -> None:
    with dynamo.local(nodes=3, partitions=8) as ring:
        with ring.client(timeout=30) as kv:
            kv.bucket("prices").put_many({"tea": 3, "jam": 5})
        ring.change([{"verb": "replace", "node": "n3", "by": ring.add_node("n4")}])
        ring.change([{"verb": "join", "node": ring.add_node("n10")}])
        run_json(capsys, "backup", str(tmp_path / "saved"), "--fetch", "--url", ring.url)
    files = "staging/n1.toml, staging/n2.toml, staging/n4.toml and staging/n10.toml"
    check_drill(type_in(script(DRILL), tmp_path), files, nodes=4)


@pytest.mark.slow
def test_the_drill_works_beside_a_ring_that_has_reused_a_name(tmp_path: Path) -> None:
    setup = [shell(FEW_PARTITIONS), *three_hosts()]
    setup += [shell(REUSE_N4_TO_REPLACE_N3), shell("unset DYNAMO_CLUSTER_PARTITIONS\n")]
    printed = type_in([*setup, *script(DRILL), shell("dynamo health --wait 60s\n")], tmp_path)
    check_drill(printed, "staging/n1.toml, staging/n2.toml and staging/n4.toml", nodes=3)


@pytest.mark.slow
def test_a_staging_ring_is_restored_on_several_hosts_after_a_replacement(
    tmp_path: Path, capsys: Out
) -> None:
    with dynamo.local(nodes=3, partitions=8) as ring:
        with ring.client(timeout=30) as kv:
            kv.bucket("prices").put("tea", "restored")
        ring.change([{"verb": "replace", "node": "n2", "by": ring.add_node("n4")}])
        run_json(capsys, "backup", str(tmp_path / "saved"), "--fetch", "--url", ring.url)
    steps = section(PAGE, "A staging ring on several hosts").partition("\n### ")[0]
    disable, _, delete = re.findall("`(.*?)`", steps.partition("\n4. ")[2])
    typed = [block.text for block in script(steps)]
    typed += [typed[-1].splitlines()[0].replace("health --wait 10m", "get tea --bucket prices")]
    for number, name in enumerate(("n1", "n3", "n4"), 11):
        typed += [f"ssh root@10.0.0.{number} {disable.replace('NAME', name)}"]
    printed = type_in([shell(f"{text}\n") for text in (*typed, delete)], tmp_path)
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

        typed = [shell(f"export DYNAMO_URL='{ring.url}'\n"), *script(text)]
        check_printed(
            type_in([*typed, shell("dynamo health --wait 60s\n")], tmp_path),
            "500 keys, ...",
            "500 lines: ... written, ... already present.",
            "No responding node has permanently lost keys.",
            "HEALTHY: ...",
        )
        with ring.client(timeout=30) as kv:
            assert {key: kv.get(key) for key in values} == values
