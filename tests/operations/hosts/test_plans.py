"""The decisions of `dynamo hosts`, without any host."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace

import pytest

from dynamo.operations.hosts import plan_restore, plan_rolling, plan_start
from dynamo.operations.hosts.model import (
    DataDirectory,
    HostRefused,
    Kind,
    Member,
    RingView,
    SecretIdentity,
)
from dynamo.operations.hosts.plan_restore import BackupPart
from dynamo.operations.hosts.plan_rolling import Goal
from dynamo.operations.hosts.plan_start import KeyVerdicts
from dynamo.operations.hosts.releases import release_order
from dynamo.operations.hosts.wheels import trial_failure
from tests.operations.hosts.placements import PRODUCTION, STAGING, host, node, placement

NAMES = ("n1", "n2", "n3")
RING = RingView(PRODUCTION, {x: Member(f"host-{x}", "1.0") for x in NAMES}, {"partitions": 8})
UPGRADE = Goal("upgrade", release="1.0", checksum="new")


def test_releases_are_ordered_as_pip_orders_them():
    versions = "0.9.dev1 0.9a1.dev1 0.9a1 0.9b2 0.9.0rc1 0.9rc10 0.9.0 0.9.post1.dev1 0.9.post1 "
    versions += "0.9.1 0.10 1!0.1"
    keys = [*map(release_order, versions.split())]
    assert keys == sorted({*keys})
    assert release_order("1.0.0+patched") == release_order("1")
    with pytest.raises(HostRefused) as caught:
        release_order("latest")
    assert caught.value.code == "invalid_request"


@pytest.mark.parametrize(
    ("output", "cause"),
    [
        ("[Errno 28] No space left on device", "too little disk space"),
        ("No matching distribution found for rich", "cannot obtain a dependency"),
        ("requires a different Python: 3.11.2 not in '>=3.14'", "needs a newer Python"),
        ("not a supported wheel on this platform", "the wheel does not work"),
    ],
)
def test_a_failed_trial_names_its_cause(output, cause):
    assert cause in str(trial_failure("db1", output))


# --- restart, upgrade and downgrade ---------------------------------------------------------------


def test_a_release_is_an_upgrade_of_its_candidate_but_not_the_reverse():
    candidate = host(packages={"dynamo-ring": "1.0rc1"})
    assert plan_rolling.host_progress(candidate, UPGRADE, RING) == "pending"
    released = host(packages={"dynamo-ring": "1.0"})
    with pytest.raises(HostRefused, match="newer release"):
        plan_rolling.host_progress(released, UPGRADE._replace(release="1.0rc1"), RING)


def test_a_host_is_done_only_if_its_nodes_run_the_wheel():
    installed = host(wheel_checksum="new")
    assert plan_rolling.host_progress(installed, UPGRADE, RING) == "done"
    assert plan_rolling.host_progress(host(), UPGRADE, RING) == "pending"
    outdated = replace(RING, members={"n1": Member("host-n1", "0.9")})
    assert plan_rolling.host_progress(installed, UPGRADE, outdated) == "pending"


@pytest.mark.parametrize(
    ("selected", "running", "skipped", "is_refused"),
    [
        ([host()], "0.10.0", ["health"], True),
        ([host()], "0.10.0", [], False),  # the health check refuses it
        ([host(node(unit="inactive"), unfinished="restart")], "0.10.0", ["backup"], True),
        ([host(), host(node("n3", unit="inactive"))], "0.10.0", ["health"], False),
        ([host(unfinished="upgrade")], "0.10.0", ["health"], False),
        ([host(packages={"dynamo-ring": "0.11.0"})], "0.10.0", ["health"], False),
        ([host()], "0.11.0", ["health"], False),
    ],
)
def test_a_member_that_is_down_prevents_only_the_beginning_of_an_upgrade(
    selected, running, skipped, is_refused
):
    releases = {"n1": "0.10.0", "n2": running, "n3": None}
    ring = replace(RING, members={x: Member(f"host-{x}", y) for x, y in releases.items()})
    with pytest.raises(HostRefused, match="n3 did not respond") if is_refused else nullcontext():
        plan_rolling.check_releases(UPGRADE._replace(skipped=skipped), ring, selected, [])


def test_every_host_is_checked_and_the_ring_is_backed_up_before_the_first_stop():
    steps = plan_rolling.plan_rolling([host(node(x)) for x in NAMES], UPGRADE, RING).steps
    kinds = [step.kind for step in steps]
    before = kinds[: kinds.index(Kind.INSTALL)]
    assert before.count(Kind.TRY_WHEEL) == before.count(Kind.CHECK_FILES) == 3
    assert before[-2:] == [Kind.BACK_UP, Kind.CHECK_QUORUM]


def test_all_stopped_hosts_start_before_any_step_needs_a_healthy_ring():
    stopped = [host(node(x, unit="inactive"), unfinished="upgrade") for x in ("n2", "n3")]
    ring = replace(RING, members={"n1": RING.members["n1"]})
    steps = plan_rolling.plan_rolling([host(), *stopped], UPGRADE, ring).steps
    needs_ring = (Kind.CHECK_HEALTH, Kind.AWAIT_HEALTH, Kind.BACK_UP)
    first = next(at for at, step in enumerate(steps) if step.kind in needs_ring)
    assert [x.nodes for x in steps[:first] if x.kind == Kind.INSTALL] == [("n2",), ("n3",)]


@pytest.mark.parametrize(
    "state",
    [node(ring=STAGING), node(has_config=False), node(unit="inactive"), node("n9", ring=STAGING)],
)
def test_a_node_of_another_ring_or_on_the_wrong_host_is_refused(state):
    with pytest.raises(HostRefused):
        plan_rolling.plan_rolling([host(state)], Goal("restart"), RING)


def test_an_access_key_without_a_ring_id_identifies_the_ring_by_its_tag():
    ring = replace(RING, identity=SecretIdentity("", b"p"))
    assert plan_rolling.plan_rolling([host()], Goal("restart"), ring).steps
    with pytest.raises(HostRefused):
        plan_rolling.check_membership(host(node(ring=STAGING)), ring)


@pytest.mark.parametrize(
    ("state", "reported", "errors"),
    [
        (node(), "no access", {}),
        (node(), "", {"n1": "typo"}),
        (node(ring=SecretIdentity()), "", {}),
    ],
)
def test_a_node_that_would_not_start_is_refused(state, reported, errors):
    ring = replace(RING, members={"n1": Member("host-n1", "1.0", reported)})
    with pytest.raises(HostRefused, match="would not start again"):
        plan_rolling.check_startable(host(state), ring, errors)


def test_two_runs_lock_a_common_host_but_not_that_of_a_dead_node():
    ring = replace(RING, members={**RING.members, "n3": Member("host-n3")})
    for name in ("n1", "n2"):
        selected = plan_rolling.select_hosts([name], ring)
        assert plan_rolling.hosts_to_lock(selected, ring) == ["host-n1", "host-n2"]


@pytest.mark.parametrize("address", ["db1;true", "-oBatchMode", "", "db1\n"])
def test_a_name_from_the_ring_never_becomes_a_command(address):
    with pytest.raises(HostRefused, match="unsupported characters"):
        plan_rolling.select_hosts([], replace(RING, members={"n1": Member(address)}))


# --- start ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("keys", "installed"),
    [
        (KeyVerdicts(new=False, current=True), b"host key"),
        (KeyVerdicts(new=False, current=None), b"host key"),
        (KeyVerdicts(new=True, current=True), b"own key"),
        (KeyVerdicts(new=False, current=False), b"own key"),
        (KeyVerdicts(new=None, current=False), b"own key"),
        (KeyVerdicts(), b"host key"),
    ],
)
def test_a_key_that_may_work_is_never_replaced_by_a_rejected_one(keys, installed):
    choice = plan_start.choose_files(placement(node(key=b"host key")), keys, is_restore=False)
    assert (choice.contents["n1.key"], bool(choice.warning)) == (
        installed,
        installed == b"host key",
    )


@pytest.mark.parametrize("flags", [(True, False), (False, True)])
def test_an_unconfirmed_key_is_installed_by_a_restore_or_on_request(flags):
    choice = plan_start.choose_files(placement(node(key=b"host key")), KeyVerdicts(), *flags)
    assert choice.contents["n1.key"] == b"own key"


@pytest.mark.parametrize(("is_restore", "secret"), [(False, b"rotated"), (True, b"own secret")])
def test_only_a_restore_replaces_the_secret(is_restore, secret):
    choice = plan_start.choose_files(placement(node(secret=b"rotated")), KeyVerdicts(), is_restore)
    assert choice.contents["cluster.secret"] == secret


def test_a_setting_that_the_ring_would_reject_is_refused_but_can_be_corrected():
    good, bad = {"partitions": 8}, {"partitions": 16}
    edited = placement(node(fixed_settings=good), fixed_settings=bad, effective_settings=bad)
    for ring in (RING, None):
        with pytest.raises(HostRefused, match=r"cluster\.partitions"):
            plan_start.check_against_ring(edited, ring)
    corrected = placement(node(fixed_settings=bad), fixed_settings=good, effective_settings=good)
    plan_start.check_against_ring(corrected, RING)


def test_only_a_stopped_node_may_get_another_empty_data_directory():
    with pytest.raises(HostRefused, match="data_dir"):
        plan_start.check_against_ring(placement(node(data_dir="/data/n1")), None)
    plan_start.check_against_ring(placement(node(data_dir="/data/n1", unit="inactive")), None)


@pytest.mark.parametrize(("r", "is_accepted"), [(0, True), (3, True), (2, False)])
def test_a_default_quorum_is_that_of_the_ring(r, is_accepted):
    ring = replace(RING, fixed_settings={"n": 5, "r": 3})
    with nullcontext() if is_accepted else pytest.raises(HostRefused):
        plan_start.check_against_ring(placement(node(), effective_settings={"r": r}), ring)


# --- restore --------------------------------------------------------------------------------------

PARTS = dict.fromkeys(NAMES, BackupPart("run", "checksum"))
RESTORED = {"has_data": True, "restored_run": "run"}
STATES = {
    "empty": ("inactive", {}),
    "restored": ("inactive", RESTORED),
    "running": ("active", RESTORED | {"has_run": True}),
    "stopped": ("inactive", RESTORED | {"has_run": True}),
    "other": ("inactive", {"has_data": True, "restored_run": "earlier"}),
    "unrestored": ("active", {}),
}


def restore_plan(states, record=""):
    nodes = [
        node(name, unit=STATES[x][0], data=DataDirectory(name, **STATES[x][1]), restoring=record)
        for name, x in zip(NAMES, states.split(), strict=True)
    ]
    return plan_restore.plan_restore([*map(placement, nodes)], PARTS)


@pytest.mark.parametrize(
    ("states", "record", "restored"),
    [
        ("empty empty empty", "", "n1 n2 n3"),
        ("restored empty empty", "", "n2 n3"),
        ("running restored restored", "checksum", ""),
        ("running stopped restored", "checksum", ""),
        ("running empty empty", "checksum", "n2 n3"),  # the first host has rebooted
        ("running running running", "checksum", ""),
    ],
)
def test_an_unfinished_restore_is_continued(states, record, restored):
    steps = restore_plan(states, record).steps
    assert [x.nodes[0] for x in steps if x.kind == Kind.RESTORE] == restored.split()
    kinds = [step.kind for step in steps]
    assert kinds[-6:] == [Kind.START] * 3 + [Kind.FINISH] * 3


@pytest.mark.parametrize(
    ("states", "record"),
    [
        ("stopped stopped stopped", ""),
        ("running running running", ""),
        ("stopped stopped empty", ""),
        ("running restored empty", ""),
        ("running restored restored", ""),
        ("stopped stopped stopped", "checksum"),
        ("running running running", "of another backup"),
        ("restored restored other", "checksum"),
        ("empty empty unrestored", ""),
    ],
)
def test_a_restore_that_would_not_leave_the_backup_on_every_node_is_refused(states, record):
    with pytest.raises(HostRefused, match="mv -T"):
        restore_plan(states, record)


def test_a_backup_without_a_run_is_identified_by_the_record_alone():
    part = BackupPart("", "checksum")
    state = node(unit="inactive", data=DataDirectory("n1", has_data=True, restored_run=""))
    assert plan_restore.data_state(state, part) == plan_restore.OTHER_DATA
    recorded = replace(state, restoring="checksum")
    assert plan_restore.data_state(recorded, part) == plan_restore.RESTORED
