"""After a restore, the current key files connect, or the commands say what to do."""

from __future__ import annotations

import re
import shutil
import tomllib
from pathlib import Path

import pytest

from dynamo.admin.progress import wait_until
from dynamo.cli.common import exits
from dynamo.server.security.keyring import new_pair, read_key, write_key
from tests.support.commands import Out, run_json, run_text
from tests.support.plugins.ports import port_ranges
from tests.support.rings.processes.secure import SecureProcessRing
from tests.support.rings.processes.secure import ring as ring

pytestmark = [pytest.mark.thorough, pytest.mark.net, pytest.mark.timeout(240)]

NAMES = ("n1", "n2", "n3")


def restore(capsys: Out, name: str, backup: str = "saved") -> str:
    """Restore a node into its original ring, and return the warnings."""
    report = run_json(capsys, "restore", f"{backup}/{name}", "-c", f"{name}/{name}.toml")
    assert not report["own_ring"]
    return " ".join(report["warnings"])


def error_of(capsys: Out, *argv: str) -> str:
    return " ".join(run_text(capsys, *argv, code=exits.UNREACHABLE)[1].split())


def move_ring(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give every node other ports."""
    text, (client, peer) = Path("n1/n1.toml").read_text(), port_ranges(3)
    moves = {
        old: f"127.0.0.1:{first + offset}"
        for offset, member in enumerate(tomllib.loads(text)["members"])
        for old, first in ((member["client"], client), (member["peer"], peer))
    }
    for name in NAMES:
        file = Path(name, f"{name}.toml")
        file.write_text(re.sub("|".join(moves), lambda match: moves[match[0]], file.read_text()))
    monkeypatch.setenv("DYNAMO_URL", f"dynamo://127.0.0.1:{client}")


def test_a_backup_from_before_rotations_still_belongs_to_its_ring(
    ring: SecureProcessRing, capsys: Out, monkeypatch: pytest.MonkeyPatch
) -> None:
    ring.start(*NAMES)
    ring.await_health()
    run_json(capsys, "put", "tea", "3", "--w", "all")
    run_json(capsys, "backup", "saved")
    run_json(capsys, "keys", "new", "late", "--allow", "metrics")
    run_json(capsys, "secret", "install", "ring/cluster.secret")
    run_json(capsys, "backup", "midway")
    run_json(capsys, "secret", "use", "ring/cluster.secret", "--yes")
    run_json(capsys, "secret", "retire", "ring/cluster.secret", "late.key")

    # One node of a running ring.
    ring.kill("n3")
    assert not restore(capsys, "n3")
    for backup in ("saved", "midway"):
        Path("n3/cluster.secret").unlink()
        assert "running nodes use another secret" in restore(capsys, "n3", backup)

    # Every machine, with only the secret that is in the backup.
    ring.kill("n1", "n2")
    for backup in ("midway", "saved"):
        Path("n1/cluster.secret").unlink()
        assert "keys renew" in restore(capsys, "n1", backup)
    with monkeypatch.context() as patch:
        patch.delenv("DYNAMO_KEY")
        report = run_json(capsys, "restore", "saved/n1", "-c", "n1/n1.toml", "--dry-run")
        assert not report["warnings"]
        assert "was rotated after the backup" in report["notes"][-1]
    ring.start("n1")
    assert wait_until(lambda: "handshake" in error_of(capsys, "health"), 60, 0.1)
    for argv in (["status"], ["doctor"], ["backup", "new", "--fetch"]):
        assert "current secret file" in error_of(capsys, *argv, "--timeout", "0.5s")
    ring.kill("n1")

    # With the current secret, after a second rotation and at new addresses.
    run_json(capsys, "keys", "renew", "ring/cluster.secret", "ring/admin.key", "late.key")
    move_ring(monkeypatch)
    for name in NAMES:
        shutil.copy("ring/cluster.secret", name)
        assert not restore(capsys, name)
    monkeypatch.setenv("DYNAMO_KEY", "late.key")
    assert "will reject late.key" in restore(capsys, "n1")
    monkeypatch.setenv("DYNAMO_KEY", "ring/admin.key")
    ring.start(*NAMES)
    ring.await_health()
    assert run_text(capsys, "get", "tea")[0].strip() == "3"
    monkeypatch.setenv("DYNAMO_KEY", "late.key")
    assert "does not know the access key" in error_of(capsys, "status", "--timeout", "0.5s")

    # A node key that the ring does not know, while it runs and after it is lost.
    monkeypatch.delenv("DYNAMO_KEY")
    ring.kill("n3")
    config, key = Path("n3/n3.toml"), Path("n3/n3.key")
    public, pair = read_key(key)[1].public, new_pair()
    key.unlink()
    write_key(key, "n3", pair)
    config.write_text(config.read_text().replace(public, pair.public))
    assert "do not know the access key of n3" in restore(capsys, "n3")
    ring.kill("n1", "n2")
    assert "the access key of n3 is not in the backup" in restore(capsys, "n3")
