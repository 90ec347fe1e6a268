"""Status, health and safety checks of a ring with several sites, over scripted replies."""

from __future__ import annotations

import time

import pytest

import dynamo
from dynamo.admin import Refused, SiteStatus, changes
from dynamo.admin.drain import check_safe_to_stop
from dynamo.admin.health import checks
from dynamo.admin.health.collect import collect_all
from dynamo.admin.site_lag import bound_text
from dynamo.admin.survey import collect_survey
from dynamo.cli.common import exits
from dynamo.core.base.messages import EMPTY, FILLING, RETIRING, SERVING
from dynamo.frontends.console.snapshot import snapshot
from tests.support.commands import run_json, run_text
from tests.support.fakes.admin_ring import AdminFakeRing
from tests.support.fakes.large_ring import admin_of
from tests.support.fakes.site_ring import SiteFakeRing

pytestmark = pytest.mark.thorough

EU, US = ("n1", "n2", "n3"), ("n4", "n5", "n6")


@pytest.fixture
def use(monkeypatch):
    """Return a function that sends the command line's requests to a fake ring."""
    monkeypatch.setenv("DYNAMO_URL", "dynamo://127.0.0.1:7001")

    def install(fake):
        monkeypatch.setattr("dynamo.admin.transport.AdminTransport", lambda key: fake)
        return fake

    return install


def without(fake: SiteFakeRing, *names: str) -> SiteFakeRing:
    for name in names:
        fake.nodes[name].state = "down"
    return fake


def availability(fake: SiteFakeRing) -> list[bool | None]:
    return [site.available for site in admin_of(fake).status().sites]


def test_each_site_has_its_own_levels_and_distance_is_no_finding() -> None:
    admin = admin_of(SiteFakeRing(replicas=(3, 1), n=(3, 1)))
    status = admin.status()
    assert status.sites == (
        SiteStatus("eu", SERVING, 3, 2, 2, EU, True),
        SiteStatus("us", SERVING, 1, 1, 1, US, True),
    )
    assert [node.site for node in status.nodes] == ["eu"] * 3 + ["us"] * 3
    inputs = collect_all(admin._connection)
    assert not any(checks.findings(inputs).values())
    page = snapshot(inputs, [], {})
    assert {kind for row in page["matrix"]["rows"] for _, kind in row} == {"self", "good"}
    assert page["under_replicated"] == 0


def test_replicas_in_another_site_do_not_count_toward_a_quorum() -> None:
    fake = without(SiteFakeRing(), "n4", "n5")
    health = admin_of(fake).health()
    assert (health.level, health.findings[0].nodes) == ("critical", ("n4", "n5"))
    assert availability(fake) == [True, False]
    effects = [x.effect for x in checks.findings(collect_all(admin_of(fake)._connection))["nodes"]]
    assert effects == ["missed writes are stored as hints"] * 2
    assert admin_of(without(SiteFakeRing(), "n1", "n4")).health().level == "degraded"


def test_both_sides_of_a_cut_between_sites_are_up_and_available() -> None:
    fake = SiteFakeRing()
    fake.is_cut = True
    status, health = admin_of(fake).status(), admin_of(fake).health()
    assert {node.state for node in status.nodes} == {"up"}
    assert availability(fake) == [True, True]
    assert [(x.level, x.message) for x in health.findings] == [
        ("degraded", "network partition between sites: eu | us")
    ]
    assert [lag.blockers for lag in status.lag] == [US, EU]


@pytest.mark.parametrize(("hidden", "expected"), [(US, [True, None]), (EU, [None, True])])
def test_a_site_that_does_not_respond_is_critical_only_if_the_other_cannot_reach_it(
    hidden, expected
) -> None:
    fake = SiteFakeRing()
    fake.hidden = {*hidden}
    health = admin_of(fake).health()
    assert (health.level, availability(fake)) == ("degraded", expected)
    assert "all keys" not in health.summary
    fake.is_cut = True
    health = admin_of(fake).health()
    assert (health.level, health.findings[0].nodes) == ("critical", hidden)
    assert f"remove --site {fake.site_of(hidden[0])} --force" in health.findings[0].fix
    assert [lag.blockers for lag in admin_of(fake).status().lag] == [hidden, hidden]


@pytest.mark.parametrize(
    ("replicas", "n", "state", "level", "available"),
    [
        (0, 3, FILLING, "changing", False),
        (1, 3, FILLING, "changing", False),
        (1, 0, RETIRING, "changing", False),
        (0, 0, EMPTY, "healthy", False),
        (1, 3, SERVING, "healthy", True),  # N is being raised
    ],
)
def test_a_site_with_few_replicas_is_not_an_outage(
    use, capsys, tmp_path, replicas, n, state, level, available
) -> None:
    fake = use(SiteFakeRing((3, replicas), (3, n), (SERVING, state)))
    assert (admin_of(fake).health().level, availability(fake)) == (level, [True, available])
    for command in ("status", "ring", "ring --key k", "links", f"ring --svg {tmp_path}/ring.svg"):
        run_text(capsys, *command.split())
    lag = [x["seconds"] for x in run_json(capsys, "status")["lag"] if x["target"] == "us"]
    assert [x is None for x in lag] == ([state == FILLING] if n else [])
    nodes = run_json(capsys, "ring")["nodes"]
    assert sum(node["primary"] for node in nodes) == 1 + bool(replicas)


def test_a_node_may_stop_only_if_its_own_site_keeps_a_write_quorum() -> None:
    survey = collect_survey(admin_of(without(SiteFakeRing(), "n4"))._connection)
    check_safe_to_stop(survey, "n1")
    with pytest.raises(Refused, match="in site us"):
        check_safe_to_stop(survey, "n5")
    filling = SiteFakeRing((3, 1), states=(SERVING, FILLING))
    check_safe_to_stop(collect_survey(admin_of(filling)._connection), "n5")


def test_prediction_says_which_site_loses_keys() -> None:
    admin = admin_of(SiteFakeRing())
    report = admin.availability("n1", "n4", "n5")
    assert [(x.site, x.unreadable, x.unwritable) for x in report.buckets] == [
        ("eu", 0, 0),
        ("us", 1, 1),
    ]
    report = admin.availability("site=us")
    assert (report.ok, report.without, report.lost_sites) == (True, US, ("us",))
    assert not admin.availability("site=us", "site=eu")
    assert not admin_of(SiteFakeRing((3, 1), states=(SERVING, FILLING))).availability("site=eu")
    with pytest.raises(Refused):
        admin.availability("site=asia")


def test_lag_includes_the_duration_of_the_query_and_may_be_unknown(monkeypatch) -> None:
    fake, now_s = SiteFakeRing(), [0.0]
    del fake.lag_ms["us"]
    status = fake.status

    def slow_status(*arguments):
        now_s[0] += 0.25
        return status(*arguments)

    monkeypatch.setattr(fake, "status", slow_status)
    monkeypatch.setattr(time, "monotonic", lambda: now_s[0])
    lag = admin_of(fake).status().lag
    assert [(x.source, x.target, x.seconds) for x in lag] == [
        ("eu", "us", 0.289),
        ("us", "eu", None),
    ]
    assert lag[0].message == "us has every write from eu older than 289 ms"


@pytest.mark.parametrize(
    ("ms", "text"), [(39, "39 ms"), (10_001, "11 s"), (60_000, "60 s"), (600_001, "11 min")]
)
def test_a_bound_is_rounded_up(ms: int, text: str) -> None:
    assert bound_text(ms) == text


def test_site_options_are_refused_while_a_node_reports_no_sites(monkeypatch) -> None:
    monkeypatch.setattr(changes, "SITE_SUPPORT_S", 0)
    fake = AdminFakeRing({"n1": "", "n2": "", "n3": "", "n4": ""}, outside=["n4"])
    admin = admin_of(fake)
    for stage in (
        lambda: admin.join("n4", site="us"),
        lambda: admin.replicas(5),
        lambda: admin.remove_site("us", force=True),
    ):
        with pytest.raises(Refused, match="met every member"):
            stage()
    assert fake.done == []


@pytest.mark.parametrize(
    ("count", "site"), [(0, None), (-1, "us"), (256, None), (True, None), ("3", None), (3, "")]
)
def test_an_invalid_replication_factor_is_a_configuration_error(count, site) -> None:
    with pytest.raises(dynamo.ConfigurationError):
        admin_of(SiteFakeRing()).replicas(count, site=site)


@pytest.mark.parametrize(
    "line",
    [
        "replicas",
        "replicas 0",
        "replicas 256",
        "replicas three",
        "replicas us=",
        "replicas =3",
        "replicas us=3 us=2",
        "replicas 3 us=3",
        "join n4 --site a/b",
        "remove",
        "remove n4 --site us",
    ],
)
def test_invalid_arguments_stage_nothing(use, capsys, line: str) -> None:
    fake = use(SiteFakeRing())
    run_text(capsys, "cluster", *line.split(), code=exits.USAGE)
    assert fake.done == []
