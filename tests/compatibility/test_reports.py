"""The declared reply types match what nodes of this and the previous release send."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import pytest

import dynamo
from dynamo.admin.changes import choose_contact, send_change
from dynamo.cli.common.shared import Shell
from dynamo.core.base import reports
from dynamo.core.cluster.ring import full_key, partition_range
from dynamo.embedded import processes
from tests.support.builds.releases import PREVIOUS, RELEASES, code_of, environment
from tests.support.fakes.status_replies import node_status

pytestmark = pytest.mark.heavy

QUERIES = {
    reports.STATUS: reports.Status,
    reports.METRICS: reports.Metrics,
    reports.HINTS: reports.Hints,
    reports.ROOTS: reports.Roots,
    reports.REPAIR: reports.Repair,
    reports.MEMBERS: reports.Members,
    reports.TABLE: reports.Table,
    reports.TASKS: reports.Tasks,
    reports.TRANSFERS: reports.Transfers,
    reports.GOSSIP: reports.Gossip,
    reports.ACCESS_KEYS: reports.AccessKeys,
    reports.BUCKETS: reports.Buckets,
    reports.SECRET: reports.SecretState,
    reports.COMPACTION: reports.Compaction,
    reports.LARGE_GROUPS: reports.LargeGroups,
    reports.ASIDE: reports.AsidePage,
    reports.HOT.about(""): reports.HotKeys,
    reports.KEY.about(full_key(b"default", b"k").hex()): reports.Key,
}


def check(reply: object, kind: Any) -> None:
    """Conversion rejects missing and mistyped fields, and drops undeclared ones."""
    assert msgspec.json.decode(msgspec.json.encode(msgspec.convert(reply, kind))) == reply


def test_the_status_of_fake_nodes_has_every_required_field() -> None:
    check(node_status(), reports.Status)


@pytest.mark.net
@pytest.mark.parametrize("release", [PREVIOUS, "current"])
def test_replies_match_their_declared_types(
    release: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if release in RELEASES:
        code = code_of(RELEASES[release])
        monkeypatch.setattr(processes, "_environment", lambda: environment(code))
    with dynamo.local(nodes=2, partitions=8) as ring, Shell(True, ring.url, 30) as shell:
        shell.connection.client().put("k", "value")
        at = choose_contact(shell.connection)
        bucket = {"bucket": b"b".hex(), "set": {"r": 1}}
        check(send_change(shell.connection, at, reports.CHANGE_BUCKET, bucket), reports.Bucket)
        reweight = {"verb": "reweight", "node": "n2", "weight": 2}
        check(send_change(shell.connection, at, reports.STAGE, reweight), reports.Staged)
        plan = send_change(shell.connection, at, reports.PLAN, {})
        check(plan, reports.Plan)
        check(
            send_change(shell.connection, at, reports.COMMIT, {"plan": plan["plan"]}),
            reports.Committed,
        )
        for query, kind in QUERIES.items():
            reply = shell.connection.query(query)[at.name]
            for field in ("release_needed", "edited_members", "site_seeds_needed", "sole_founder"):
                reply.pop(field, None)  # only 0.10.0 sends it, and nothing reads it
            check(reply, kind)
        for query, kind in (
            (reports.USAGE, reports.UsagePage),
            (reports.TOP.about(""), reports.TopPage),
        ):
            cursors = ",".join(partition_range(partition)[0].hex() for partition in range(8))
            check(shell.connection.query(query.about(cursors))[at.name], kind)
        check(
            shell.connection.transport.backup(at.address, str(tmp_path / "backup"), 30)[0],
            reports.Backup,
        )
        check(send_change(shell.connection, at, reports.DRAIN, {}), reports.Drained)
