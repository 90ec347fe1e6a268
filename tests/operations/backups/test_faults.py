"""Puts back faults of earlier releases, and checks that a seed then fails for that reason.

Any change to the scenario or the protocol can change what a seed does. A test then searches further
seeds, which is slow: run it with `-s`, and name the seed that it has found.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest

from dynamo.core.antientropy.loss_outcome import LossOutcomes
from dynamo.core.base.turn import Turn
from dynamo.operations.backups import directory as backup_directory
from dynamo.operations.backups import failed_runs, node_fetch, restore_job, reuse, stored
from dynamo.operations.backups import fetch as backup_fetch
from dynamo.operations.backups import retention as backup_retention
from dynamo.operations.backups import sets as backup_sets
from dynamo.operations.backups.check import NodeCheck
from dynamo.server.snapshots.manifest import read_manifest
from tests.operations.backups import catalog
from tests.operations.backups.scenario import Scenario
from tests.operations.backups.seeds import run_seed

pytestmark = [pytest.mark.thorough, pytest.mark.rocksdb, pytest.mark.timeout(900)]

SEEDS_MAX = 60
Fault = Callable[[pytest.MonkeyPatch], None]


def _unchecked(folder: Path, progress: object, note: object = None, *more: object) -> NodeCheck:
    note = note or read_manifest(folder)
    return NodeCheck(note, note["keys"], [], [])


def data_moves_between_snapshots(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Turn, "awaits_snapshot", False)
    for module in (backup_fetch, backup_sets, stored):
        monkeypatch.setattr(module, "find_gaps", lambda *_: [])


def fetch_keeps_existing_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    def publish(target: Path) -> None:
        if target.exists():
            shutil.rmtree(backup_directory.draft_of(target))
        else:
            backup_directory.publish(target)

    unaware = vars(backup_directory) | {"read_parts": lambda _: {}, "publish": publish}
    monkeypatch.setattr(backup_fetch, "parts", SimpleNamespace(**unaware))
    paths = SimpleNamespace(lexists=lambda _: False)
    monkeypatch.setattr(backup_fetch, "os", SimpleNamespace(path=paths))


def retention_trusts_a_corrupt_backup(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_fetch, "check_node", _unchecked)
    monkeypatch.setattr(stored.StoredBackup, "find_problems", lambda *_: [])


def retention_ignores_losses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backup_retention, "find_loss", lambda *_: "")
    monkeypatch.setattr(backup_retention, "_was_repairing", lambda _: False)


def restore_ignores_checksums(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(restore_job, "check_node", _unchecked)
    monkeypatch.setattr("dynamo.operations.backups.restore.checksums_of", lambda _: {})


def any_sync_counts_as_a_repair(monkeypatch: pytest.MonkeyPatch) -> None:
    def is_repaired(outcomes: LossOutcomes, partition: int, loss: object) -> bool:
        return bool(outcomes._other_replicas(partition)) and outcomes._trust.counts_toward_r(
            partition
        )

    monkeypatch.setattr(LossOutcomes, "_is_repaired", is_repaired)


def a_linked_table_is_not_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    def find(earlier: reuse.EarlierTables, expected: dict) -> Path | None:
        sources = earlier._sources.get((expected["sha256"], expected["bytes"]), ())
        return next((x.path for x in sources if x.path.exists() and not x.is_draft), None)

    monkeypatch.setattr(reuse.EarlierTables, "find", find)


def the_latest_clock_dates_a_backup(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dynamo.server.snapshots.manifest.median_low", max)


def failed_runs_stay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failed_runs.FailedRuns, "limit", lambda *_: None)


FAULTS: list[tuple[Fault, str, int]] = [
    (data_moves_between_snapshots, catalog.COMPLETE, 1),
    (fetch_keeps_existing_parts, catalog.ONE_RUN, 3),
    (retention_trusts_a_corrupt_backup, catalog.RETAINED, 2),
    (retention_ignores_losses, catalog.RETAINED, 10),
    (restore_ignores_checksums, catalog.DAMAGE_FOUND, 5),
    (any_sync_counts_as_a_repair, catalog.LOSS_REPORTED, 1),
]


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("fault", "invariant", "named"), FAULTS, ids=[fault.__name__ for fault, *_ in FAULTS]
)
def test_a_seed_finds_the_fault(
    fault: Fault, invariant: str, named: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    _find(fault, invariant, named, Scenario.run, monkeypatch)


@pytest.mark.parametrize(
    ("fault", "invariant", "named", "event"),
    [
        (a_linked_table_is_not_checked, catalog.AVAILABLE, 0, Scenario.damage_shared_table),
        (the_latest_clock_dates_a_backup, catalog.UNEXPIRED, 2, Scenario.wrong_clock),
        (failed_runs_stay, catalog.BOUNDED, 7, Scenario.outage),
    ],
    ids=["link", "clock", "outage"],
)
def test_one_event_finds_the_fault(
    fault: Fault, invariant: str, named: int, event: Callable, monkeypatch: pytest.MonkeyPatch
) -> None:
    _find(fault, invariant, named, event, monkeypatch)


def _find(
    fault: Fault, invariant: str, named: int, play: Callable, monkeypatch: pytest.MonkeyPatch
) -> None:
    fault(monkeypatch)
    for seed in dict.fromkeys([named, *range(SEEDS_MAX)]):
        try:
            run_seed(seed, play)
        except catalog.Violation as violation:
            if violation.invariant == invariant:
                print(f"seed {seed} finds {fault.__name__}: {violation}")
                return
    pytest.fail(f"no seed violates: {invariant}")
