"""Runs seeds of the scenario. Even seeds use RocksDB, and odd ones SQLite.

Pass this file to pytest, with one of these options:

    -m "slow or not slow"    the first 200 seeds
    --seeds 200..299         any others
    --seed 7 -s              one seed, with its events
"""

from __future__ import annotations

from collections import Counter
from functools import cache
from pathlib import Path

import pytest

from dynamo.core.base import messages as m
from tests.operations.backups import drill
from tests.operations.backups.scenario import Scenario
from tests.operations.backups.seeds import chosen_seeds, run_seed

pytestmark = pytest.mark.thorough

THOROUGH, HEAVY, SEEDS = [0, 1], [2, 3], 200
COUNTED_SEEDS = 40
DURING_A_BACKUP = (
    *("write", "wait", "heal", "join", "leave", "change replicas", "rotate secret"),
    *("stop node", "restart node"),
)
EVENTS = (
    *("put", "overwrite", "delete", "write with a TTL", "write in a group", "write with w=1"),
    *("write stored only as a hint", "join", "leave", "remove", "change replicas", "add site"),
    *("rotate secret", "stop node", "lose disk", "restore node", "damage store", "damage backup"),
    *("corrupt snapshot", "reported loss", "recreate ring", "resumed", "deleted by retention"),
    *("kept from before a loss", "handover between snapshots", "handoff between snapshots"),
    *("linked table", "independent table", "damage shared table", "damaged table fetched again"),
    *("wrong clock", "outage", "full destination"),
    *("failed run deleted", "failed run deleted for space"),
    *(f"backup exits with {code}" for code in (0, 5, 130)),
    *(f"restored {way}" for way in drill.WAYS),
    *(f"{event} during a backup" for event in DURING_A_BACKUP),
)

counts_of = cache(run_seed)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "seed" in metafunc.fixturenames:
        marks = dict.fromkeys(HEAVY, pytest.mark.heavy) | dict.fromkeys(THOROUGH, ())
        default = [pytest.param(x, marks=marks.get(x, pytest.mark.slow)) for x in range(SEEDS)]
        metafunc.parametrize("seed", chosen_seeds(metafunc.config) or default)


def test_good_backups_restore_and_losses_are_reported(seed: int) -> None:
    counts = counts_of(seed)
    if seed in (*THOROUGH, *HEAVY):
        assert counts["restored"] >= 2
        assert counts["writes compared"] >= 20


def test_an_empty_node_refuses_a_backup_until_it_has_the_cluster_state(tmp_path: Path) -> None:
    def play(scenario: Scenario) -> None:
        ring, request = scenario.ring, m.Backup(1, 1_000, str(tmp_path))
        ring.wipe("n1")
        ring.isolated = {"n1"}
        ring.start(["n1"])
        refusal = ring.request("n1", request)
        assert isinstance(refusal, m.Failed)
        assert "cluster state" in refusal.text
        assert [*tmp_path.iterdir()] == []
        scenario.heal()
        assert ring.settle()
        assert isinstance(ring.request("n1", request), m.StatusIs)

    run_seed(1, play)


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_the_seeds_cover_every_kind_of_event() -> None:
    counts = sum(map(counts_of, range(COUNTED_SEEDS)), Counter())
    assert [event for event in EVENTS if not counts[event]] == []
    assert counts["restored"] >= 3 * COUNTED_SEEDS
    assert counts["writes compared"] >= 20 * counts["restored"]
    assert counts["not converged"] <= counts["converged"] / 10
