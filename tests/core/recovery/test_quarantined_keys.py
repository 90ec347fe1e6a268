"""Possibly deleted keys that a node has set aside: reporting, export, offering and purging.

The commands run against in-process nodes, through a replacement for `AdminTransport`.
"""

from __future__ import annotations

import io
import sys
from base64 import b64encode
from typing import Any

import msgspec
import pytest

from dynamo.cli.common import exits
from dynamo.cli.main import main
from dynamo.client.encoding.codec import AUTO
from dynamo.core.base.spaces import ASIDE, META
from dynamo.core.cluster import ring
from dynamo.core.rows.quarantine import quarantine_row
from dynamo.core.values.records import HintRow, encode_record
from dynamo.operations.bulk.records import parse_line
from tests.support.commands import Out
from tests.support.fakes.faulty_ring import DUPLICATE, FaultyFakeRing, run_twice
from tests.support.rings.manual.removed_node import NEW, ring_with_removed
from tests.support.rings.manual.tombstones import collecting_ring, delete
from tests.support.rings.manual.transport import (
    AddressedManualRing,
    ManualTransport,
    run_cli,
    use_transport,
)

PAYLOAD = bytes([AUTO]) + msgspec.msgpack.encode(7)


@pytest.fixture
def manual_ring(monkeypatch: pytest.MonkeyPatch) -> AddressedManualRing:
    """n4 and n5 were removed, and return with puts that the other side has deleted."""
    manual_ring = AddressedManualRing("n4", "n5", partitions=1)
    manual_ring.part()
    for key in ("a", "b"):
        manual_ring.write(key, PAYLOAD.decode(), via="n5")
        manual_ring.write(key, PAYLOAD.decode())
    manual_ring.remove(force=True)
    for key in ("a", "b"):
        manual_ring.end(key)
    manual_ring.collect()
    manual_ring.reunite()
    use_transport(monkeypatch, ManualTransport(manual_ring))
    return manual_ring


# --- operator commands ----------------------------------------------------------------------------


def test_status_health_and_doctor_report_keys_set_aside_on_removed_nodes(
    manual_ring: AddressedManualRing, capsys: Out
) -> None:
    for name in ("n4", "n5"):
        what = f"{name} has quarantined 2 keys that may have been deleted"
        assert what in run_cli(capsys, "status")
        assert what in run_cli(capsys, "health", code=exits.UNHEALTHY)
        output = run_cli(capsys, "doctor", code=exits.UNHEALTHY)
        assert what in output
        assert f"dynamo quarantine --node {name} --restore" in output


def test_quarantine_prints_one_export_line_per_key(
    manual_ring: AddressedManualRing, capsys: Out
) -> None:
    capsys.readouterr()
    assert main(["quarantine"]) == exits.OK
    out, err = capsys.readouterr()
    records = [parse_line(line.encode(), b"") for line in out.splitlines()]
    assert sorted(record.full for record in records) == [
        manual_ring.full("a"),
        manual_ring.full("b"),
    ]
    assert [record.payloads for record in records] == [[PAYLOAD]] * 2
    assert "2 keys." in err


def test_offered_keys_return_to_the_ring_and_are_no_longer_reported(
    manual_ring: AddressedManualRing, capsys: Out
) -> None:
    assert "n4: 2 keys restored." in run_cli(capsys, "quarantine", "--restore")
    assert [manual_ring.read("n1", key) for key in ("a", "b")] == [[PAYLOAD.decode()]] * 2
    assert "quarantined" not in run_cli(capsys, "status")
    for report in ("status", "doctor"):
        assert "n4 was removed and is running at 127.0.0.1:7004" in run_cli(capsys, report)
    assert "n4" not in run_cli(capsys, "health")
    run_cli(capsys, "quarantine", code=exits.ABSENT)
    manual_ring.kill("n4")  # the members report it for a little longer
    run_cli(capsys, "quarantine", code=exits.ABSENT)


def test_forgotten_keys_stay_purged_after_a_restart(
    manual_ring: AddressedManualRing, capsys: Out
) -> None:
    for action in ("--purge", "--restore"):  # an unset variable does not select every node
        run_cli(capsys, "quarantine", action, "--node", "", code=exits.USAGE)
    assert "n5: 2 keys purged." in run_cli(capsys, "quarantine", "--purge", "--node", "n5")
    assert "n4 has quarantined 2 keys" in run_cli(capsys, "status")
    assert "n4: 2 keys purged" in run_cli(capsys, "quarantine", "--purge")
    for name in ("n4", "n5"):
        manual_ring.kill(name)
        manual_ring.start(name)
    manual_ring.run(6_000)
    assert "quarantined" not in run_cli(capsys, "status")
    assert [manual_ring.read("n1", key) for key in ("a", "b")] == [[], []]
    run_cli(capsys, "quarantine", "--restore", code=exits.ABSENT)
    run_cli(capsys, "quarantine", "--restore", "--purge", code=exits.USAGE)


def test_removed_node_can_be_queried_directly(
    manual_ring: AddressedManualRing, capsys: Out
) -> None:
    for name in manual_ring.rest:
        manual_ring.nodes[name].components.returned_nodes._reports.clear()
    output = run_cli(capsys, "quarantine", "--url", "dynamo://127.0.0.1:7005")
    assert output.count('"siblings":[7]') == 2


def test_outdated_keys_are_named_by_status_and_reached_only_with_all(
    monkeypatch: pytest.MonkeyPatch, capsys: Out
) -> None:
    manual_ring = AddressedManualRing("n5")
    manual_ring.write(key := manual_ring.key_of("n5"), PAYLOAD.decode())
    manual_ring.run(1_500)
    manual_ring.part()
    manual_ring.remove()
    manual_ring.end(key)
    manual_ring.collect()
    manual_ring.reunite()
    use_transport(monkeypatch, ManualTransport(manual_ring))
    assert "quarantine --node n5 --all lists 1 older key" in run_cli(capsys, "status")
    run_cli(capsys, "health")
    run_cli(capsys, "quarantine", code=exits.ABSENT)
    run_cli(capsys, "quarantine", "--restore", code=exits.ABSENT)
    assert '"siblings":[7]' in run_cli(capsys, "quarantine", "--all")
    assert "n5: 1 key restored." in run_cli(capsys, "quarantine", "--all", "--restore")
    assert manual_ring.read("n1", key) == [PAYLOAD.decode()]


def test_duplicate_process_can_only_export_its_keys(
    monkeypatch: pytest.MonkeyPatch, capsys: Out
) -> None:
    class TwoProcessFakeRing(FaultyFakeRing):
        def status(self, nodes: Any, what: str, timeout: float) -> dict[str, dict[str, Any]]:
            if not what.startswith("aside"):
                return super().status(nodes, what, timeout)
            row: dict[str, Any] = {"key": ring.full_key(b"b", b"k").hex(), "deleted": False}
            row["values"] = [[b64encode(PAYLOAD).decode(), 0]]
            return {name: {"rows": [row], "next": ""} for name in nodes}

    twins = TwoProcessFakeRing()
    use_transport(monkeypatch, twins)
    monkeypatch.setattr(sys, "stdin", io.StringIO(""))
    run_twice(twins, 1)
    assert '"key":"k","siblings":[7]' in run_cli(
        capsys, "quarantine", "--url", f"dynamo://{DUPLICATE}"
    )
    assert "can only export" in run_cli(capsys, "quarantine", "--purge", code=exits.ABSENT)
    assert not twins.done


# --- old disks ------------------------------------------------------------------------------------


def test_restored_disk_sets_aside_only_keys_that_the_ring_lacks() -> None:
    manual_ring = collecting_ring(partitions=1)
    first, second, _ = manual_ring.owners()
    for key in ("stays", "goes"):
        manual_ring.put(first, "v", key=key)
    delete(manual_ring, "goes")
    manual_ring.put(first, "v", key="ends")
    manual_ring.run(50)
    snapshot = manual_ring.stores[second].snapshot()
    delete(manual_ring, "ends")
    manual_ring.run(2_500)
    manual_ring.kill(second)
    manual_ring.stores[second].restore(snapshot)
    manual_ring.start(second)
    manual_ring.run(100)
    manual_ring.settle(6_000)
    quarantined = manual_ring.nodes[second].components.quarantined_keys
    assert [bytes.fromhex(row["key"])[8:] for row in quarantined.page("")["rows"]] == [b"ends"]
    assert quarantined.count == 1
    assert manual_ring.read(second, "stays") == ["v"]


def test_purge_does_not_count_rows_that_the_node_has_in_service() -> None:
    manual_ring = collecting_ring(3, partitions=1)
    for key in ("stays", "lost"):
        manual_ring.put("n1", "v", key=key)
        quarantine_row(
            manual_ring.stores["n1"], manual_ring.storage_key(key), manual_ring.record("n1", key)
        )
    manual_ring.forget_row("n1", "lost")
    quarantined = manual_ring.nodes["n1"].components.quarantined_keys
    assert quarantined.change({"do": "forget"})["keys"] == 1


def test_only_replica_keeps_its_data_after_losing_the_collection_mark() -> None:
    manual_ring = collecting_ring(1, partitions=1)
    manual_ring.put("n1", "v", key="stays")
    manual_ring.put("n1", "v")
    delete(manual_ring)
    manual_ring.run(2_500)
    assert manual_ring.nodes["n1"].stats["rows_collected"] == 1
    manual_ring.kill("n1")
    for key, _ in list(manual_ring.stores["n1"].scan(META, b"swept/", b"swept0")):
        manual_ring.stores["n1"].delete(META, key)
    manual_ring.stores["n1"].commit()
    manual_ring.start("n1")
    manual_ring.run(2_500)
    assert manual_ring.read("n1", "stays") == ["v"]
    assert manual_ring.nodes["n1"].components.quarantined_keys.page("")["rows"] == []


def test_hint_set_aside_by_an_older_release_is_listed() -> None:
    manual_ring = collecting_ring()
    store = manual_ring.stores["n1"]
    manual_ring.put(manual_ring.owners()[0], "v")
    obj = manual_ring.record(manual_ring.owners()[0])[8:]
    storage_key = ring.storage_key(manual_ring.full("other"), manual_ring.config.partitions)
    hint = encode_record(storage_key, msgspec.msgpack.encode(HintRow(["n2"], 1, obj)))
    store.put(ASIDE, storage_key, hint)
    store.commit()
    manual_ring.kill("n1")
    manual_ring.start("n1")
    manual_ring.run(200)
    (row,) = manual_ring.nodes["n1"].components.quarantined_keys.page("")["rows"]
    assert row["key"] == manual_ring.full("other").hex()
    assert not quarantine_row(store, storage_key, encode_record(storage_key, obj)), (
        "only one row is kept per key"
    )


def test_listing_and_purging_are_paged_and_reject_a_bad_cursor(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("dynamo.core.recovery.quarantined_keys.PAGE_ROWS", 5)
    monkeypatch.setattr("dynamo.core.recovery.quarantined_keys.BATCH_KEYS", 7)
    manual_ring = ring_with_removed(("n5",), 1, partitions=1)
    manual_ring.reunite()
    quarantined = manual_ring.nodes["n5"].components.quarantined_keys
    assert "error" in quarantined.page("no hex")
    rows, after = [], ""
    while True:
        page = quarantined.page(after)
        assert len(page["rows"]) <= 5
        rows += page["rows"]
        if not (after := page["next"]):
            break
    assert len(rows) == quarantined.count == len(NEW)
    asked, outdated = 1, manual_ring.nodes["n5"].returning.outdated
    while quarantined.change({"do": "forget"})["more"]:
        asked += 1
    assert asked == (len(rows) + outdated) // 7 + 1
    assert (manual_ring.listed("n5"), manual_ring.nodes["n5"].returning.outdated) == ([], outdated)
