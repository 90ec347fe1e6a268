"""What `health`, `status` and `doctor` report about disks and the purge of tombstones."""

from __future__ import annotations

import time
from typing import Any

import pytest

from dynamo.admin.health import checks
from dynamo.admin.health.findings import CheckInput, Finding
from dynamo.admin.health.report import health_report
from dynamo.admin.health.verdict import verdict
from dynamo.cli.common import exits
from dynamo.embedded.ring import local
from tests.cli.doctor_replies import Replies, check_input, healthy_replies, hint, kill_n3
from tests.support.commands import Out, run_json, run_text

pytestmark = pytest.mark.thorough

MIB = 1 << 20


def disk_use(**fields: int) -> dict[str, int]:
    kinds = ("data_bytes", "hint_bytes", "obsolete_bytes", "other_bytes", "keys")
    return dict.fromkeys(kinds, 0) | fields


def with_disk(**fields: Any) -> Replies:
    """Return healthy replies in which only n1 reports its disk, as during an upgrade."""
    replies = healthy_replies()
    disk = {"size_bytes": 400 * MIB, "free_bytes": 200 * MIB, "room_bytes": 100 * MIB}
    disk |= {"used": disk_use(), "compaction_error": "", "writes_paused": False, "lost_log": None}
    disk |= dict.fromkeys(("full_in_ms", "growth", "growth_ms"))
    replies["status"]["n1"]["disk"] = disk | fields
    return replies


def filling(**growth: int) -> Replies:
    return with_disk(growth=disk_use(**growth), growth_ms=20_000, full_in_ms=45_000)


def delete(replies: Replies, keys: int, age_s: float = 5, **more: Any) -> None:
    since = int((time.time() - age_s) * 1000)
    replies["status"]["n1"]["deleted"].update(keys=keys, since_wall_ms=since, **more)


def basic_input(replies: Replies) -> CheckInput:
    given = check_input(replies)
    return CheckInput(given.survey, given.membership)


def warning(replies: Replies) -> Finding:
    (finding,) = verdict(basic_input(replies)).warnings
    assert finding.nodes == ("n1",)
    return finding


@pytest.mark.parametrize("is_down", [False, True])
def test_health_warns_of_a_filling_disk_without_changing_its_exit_code(
    is_down: bool, monkeypatch: pytest.MonkeyPatch, capsys: Out
) -> None:
    replies = filling(data_bytes=50 * MIB, keys=500)
    if is_down:
        kill_n3(replies)
    monkeypatch.setattr("dynamo.admin.health.report.collect_health", lambda _: basic_input(replies))
    text, _ = run_text(capsys, "health", code=exits.UNHEALTHY if is_down else exits.OK)
    assert all(part in " ".join(text.split()) for part in ("disk of n1", "45 s", "50 MiB"))
    report = health_report(verdict(basic_input(replies)))
    assert (report.ok, len(report.warnings)) == (not is_down, 1)


@pytest.mark.parametrize(
    ("growth", "dead", "release_blocked", "cause", "fix"),
    [
        ({"hint_bytes": MIB}, 0, "", "1.0 MiB of hints for n3", "bring n3 back"),
        ({"other_bytes": MIB}, 0, "", "1.0 MiB of files outside", "other files"),
        ({"data_bytes": MIB, "keys": 9_000}, 9_000, "", "1.0 MiB of tombstones", "bring n3 back"),
        ({"data_bytes": MIB, "keys": 9}, 9, "n2 is old", "n2 is old", "bring n3 back"),
        ({"data_bytes": MIB, "keys": 9}, 1, "", "of live data", "add a node"),
    ],
)
def test_warning_names_the_cause_and_its_fix(
    growth: dict[str, int], dead: int, release_blocked: str, cause: str, fix: str
) -> None:
    replies = filling(**growth)
    kill_n3(replies)
    replies["status"]["n1"]["hint_bytes"] = {"n2": 1, "n3": MIB}
    delete(replies, dead, release_blocked=release_blocked)
    assert cause in warning(replies).message
    assert fix in warning(replies).fix


@pytest.mark.parametrize(
    ("period_s", "left_s", "cause"),
    [(20, 90, None), (20, 9, "await their purge"), (3_600, 9_000, "live data")],
)
def test_purge_that_is_on_time_is_the_cause_only_if_a_new_cache_cannot_wait_for_it(
    period_s: int, left_s: int, cause: str | None
) -> None:
    growth = disk_use(data_bytes=MIB, keys=500)
    replies = with_disk(growth=growth, growth_ms=period_s * 1000, full_in_ms=left_s * 1000)
    replies["status"]["n1"]["settings"]["timeout_ms_max"] = 10_000
    delete(replies, 400, kept_by={"n2": "n2 has an operation in flight"})
    warnings = verdict(basic_input(replies)).warnings
    assert cause in warnings[0].message if cause else not warnings


@pytest.mark.parametrize("fields", [{"room_bytes": 0}, {"compaction_error": "no space"}])
def test_disk_without_room_is_a_warning_even_if_it_is_level(fields: dict[str, Any]) -> None:
    assert warning(with_disk(**fields))
    assert not verdict(basic_input(with_disk())).warnings


def test_full_disk_is_reported_with_its_contents() -> None:
    replies = with_disk(used=disk_use(data_bytes=MIB, other_bytes=300 * MIB), room_bytes=0)
    replies["status"]["n1"]["writable"] = False
    health = verdict(basic_input(replies))
    assert "300 MiB of files outside" in health.sentence
    assert "other files" in health.fix
    assert not health.warnings


def test_disk_without_a_reserve_is_reported_without_the_advice_to_delete_keys() -> None:
    replies = with_disk(used=disk_use(data_bytes=MIB), room_bytes=0, writes_paused=True)
    replies["status"]["n1"]["writable"] = False
    health = verdict(basic_input(replies))
    assert "including deletes" in health.sentence
    assert "enlarge the disk" in health.fix
    assert "delete keys" not in health.fix


def test_full_disk_is_attributed_to_a_purge_that_hints_for_another_node_block() -> None:
    replies = with_disk(used=disk_use(data_bytes=MIB, keys=9))
    replies["status"]["n1"].update(writable=False, hints={"n3": 9})
    delete(replies, 9, kept_by={"n1": "n1 has pending hints"})
    assert "cannot be purged (n1 has pending hints)" in verdict(basic_input(replies)).sentence


def fill_n2(replies: Replies) -> None:
    replies["status"]["n2"]["writable"] = False


def hints_for_full_n2(replies: Replies) -> None:
    fill_n2(replies)
    replies["status"]["n1"]["hints"] = {"n2": 7}
    replies["hints"]["n1"] = hint("n2", 1_000)
    delete(replies, 9, kept_by={"n1": "n1 has pending hints"})


@pytest.mark.parametrize(
    ("keys", "age_s", "change", "is_transient"),
    [
        (0, 0, kill_n3, True),
        (9, 5, kill_n3, False),
        (9, 5, hints_for_full_n2, False),
        (9, 5, fill_n2, True),
        (9, 5, lambda replies: delete(replies, 9, kept_by={"n2": "n2 has pending hints"}), True),
        (0, 0, lambda replies: delete(replies, 0, unindexed=3), True),
        (9, 600, lambda replies: None, True),
        (9, 7_200, lambda replies: None, False),
    ],
)
def test_blocked_or_late_purge_is_not_on_time(
    keys: int, age_s: int, change: Any, is_transient: bool
) -> None:
    replies = healthy_replies()
    delete(replies, keys, age_s)
    change(replies)
    (finding,) = checks.tombstones(check_input(replies))
    assert finding.transient == is_transient


@pytest.mark.parametrize(("age_s", "up_ms"), [(30, 10**9), (10**6, 30_000)])
def test_purge_is_on_time_soon_after_a_delete_or_a_start(age_s: int, up_ms: int) -> None:
    replies = healthy_replies()
    delete(replies, 9, age_s)
    replies["status"]["n2"]["up_ms"] = up_ms
    assert not list(checks.tombstones(check_input(replies)))


def test_hints_for_a_full_disk_are_not_transient() -> None:
    replies = healthy_replies()
    hints_for_full_n2(replies)
    (finding,) = checks.hints(check_input(replies))
    assert (finding.transient, finding.nodes) == (False, ("n1", "n2"))


def test_ring_is_recovering_until_its_hints_are_counted() -> None:
    replies = healthy_replies()
    replies["status"]["n2"]["hints_uncounted"] = 5
    assert verdict(basic_input(replies)).level == "recovering"


def test_doctor_names_the_nodes_that_it_could_not_check(
    monkeypatch: pytest.MonkeyPatch, capsys: Out
) -> None:
    replies = healthy_replies()
    del replies["metrics"]["n2"]
    monkeypatch.setattr("dynamo.cli.monitor.doctor.collect_all", lambda _: check_input(replies))
    assert run_json(capsys, "doctor")["unchecked"] == {"disks": ["n2"], "descriptors": ["n2"]}
    assert "2 of them without n2." in run_text(capsys, "doctor")[0]
    lines = [line.split()[:2] for line in run_text(capsys, "doctor", "--all")[0].splitlines()]
    assert ["partial", "disks"] in lines


@pytest.mark.net
def test_node_reports_its_disk_and_no_warning_after_starting(capsys: Out) -> None:
    with local(nodes=1, partitions=8) as ring:
        health = run_json(capsys, "health", "--wait", "20s", "--url", ring.url)
    disk = health["nodes"][0]["disk"]
    assert 0 < disk["room_bytes"] < disk["free_bytes"] <= disk["size_bytes"]
    assert (disk["full_in_ms"], health["warnings"]) == (None, [])
