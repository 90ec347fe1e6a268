"""The exemptions of the checkers quote the manual, and campaigns count their use."""

import pytest

from dynamo.sim import draw, run
from dynamo.sim.admin.operators import Operator, Step
from dynamo.sim.bugs.triggers import scenario_with
from dynamo.sim.campaigns.jobs import Outcome
from dynamo.sim.campaigns.totals import CampaignTotals
from dynamo.sim.checkers.exemptions import Exemption
from dynamo.sim.runs.drill import Drill
from tests.support.docs.pages import DOCS, ROOT, unwrapped

pytestmark = pytest.mark.thorough

NAMES = ("reference/guarantees.md", "reference/limits.md", "operating/monitoring.md")
PAGES = [(DOCS / name).read_text("utf-8") for name in NAMES]
MANUAL = unwrapped(" ".join(PAGES).replace("*", ""))


@pytest.mark.parametrize("exemption", Exemption, ids=lambda exemption: exemption.name)
def test_exemption_quotes_the_manual(exemption: Exemption) -> None:
    is_quoted = exemption.value in MANUAL
    assert is_quoted, f"the manual no longer says: {exemption.value}"


def test_every_exemption_is_used_by_a_checker() -> None:
    paths = [x for x in (ROOT / "dynamo" / "sim").rglob("*.py") if x.name != "exemptions.py"]
    source = "".join(path.read_text("utf-8") for path in paths)
    assert [x.name for x in Exemption if f"Exemption.{x.name}" not in source] == []


def test_campaign_counts_each_exemption() -> None:
    totals = CampaignTotals()
    assert dict(totals.rows())["exemptions"] == "none used"
    totals.add(Outcome(1, exemptions={"low_w": 2}))
    totals.add(Outcome(2, exemptions={"low_w": 1, "clone": 1}))
    unused = {exemption.name.lower(): 0 for exemption in Exemption}
    assert totals.plain()["exemptions"] == unused | {"low_w": 3, "clone": 1}
    assert dict(totals.rows())["exemptions"] == "4 used: low_w 3, clone 1"


def test_drill_reports_a_false_claim_after_a_partition_has_moved(monkeypatch) -> None:
    world = run(scenario_with(nodes=4, load_ms=50)(draw(0, "short")), tracing=False).world
    world.judges = []  # as in `Drill.run`
    drill, before = Drill(world, 5_000), list(world.census.table.ownerships)
    Operator(world, Step(0, "leave", ("n4",)), -1).begin()
    while world.census.table.ownerships == before or world.unsettled()[0]:
        assert world.now_ms < 60_000
        world.run_until(world.now_ms + 50)
    drill._check_calls()
    assert not world.oracle.violations
    monkeypatch.setattr(drill, "_call", lambda calls: dict.fromkeys(calls, False))
    drill._check_calls()
    assert {violation.number for violation in world.oracle.violations} == {"I29"}
