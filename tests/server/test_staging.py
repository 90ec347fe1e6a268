"""A ring restored from another ring's backup has the same data, but the two never communicate."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

import dynamo
from dynamo.cli.common import exits
from dynamo.core.base.spaces import META, RING
from dynamo.operations.backups import restore as backups
from dynamo.server.config import load
from dynamo.server.disk import separate_ring
from dynamo.server.security.keyring import RingSecret, replace_ring_secret
from dynamo.storage import open_store
from dynamo.storage.offline import read_space
from tests.nemesis import twins
from tests.support.commands import Out, run_json, run_text
from tests.support.plugins.ports import port_ranges

pytestmark = [pytest.mark.thorough, pytest.mark.net, pytest.mark.timeout(180)]

NAMES = ["n1", "n2", "n3"]
ORDERS = [f"order:{number}" for number in range(30)]


class Site:
    """A ring created by `dynamo config init`, whose nodes are started as an operator would."""

    def __init__(self, folder: Path, capsys: Out, *options: str, nodes: int = 3) -> None:
        client, peer = port_ranges(nodes)
        self.folder = folder
        self.capsys = capsys
        self.processes: dict[str, subprocess.Popen[str]] = {}
        report = run_json(
            capsys, "config", "init", str(folder), "--nodes", str(nodes), *options,
            "--client-port", str(client), "--peer-port", str(peer),
        )  # fmt: skip
        self.url = report["url"]
        self.ports = {*range(client, client + nodes), *range(peer, peer + nodes)}
        key = folder / "admin.key"
        self.key = str(key) if key.exists() else ""

    def file(self, name: str) -> str:
        return str(self.folder / f"{name}.toml")

    def init_report(self, *argv: str, code: int = exits.OK) -> dict[str, Any]:
        """Run a command against this ring and return its JSON output."""
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("DYNAMO_KEY", self.key)
            return run_json(self.capsys, *argv, "--url", self.url, code=code)

    def start(self) -> None:
        for name in NAMES:
            with open(self.folder / f"{name}.log", "a") as log:
                self.processes[name] = subprocess.Popen(
                    [sys.executable, "-m", "dynamo", "node", "start", "-c", self.file(name)],
                    stdout=subprocess.PIPE, stderr=log, text=True,
                )  # fmt: skip
        for process in self.processes.values():
            assert process.stdout is not None
            assert json.loads(process.stdout.readline())["ready"]
        self.init_report("health", "--wait", "60s")

    def stop(self) -> None:
        for process in self.processes.values():
            process.terminate()
        for process in self.processes.values():
            process.communicate(timeout=30)
        self.processes.clear()

    def restart(self) -> None:
        self.stop()
        self.start()

    def restore(self, saved: Path) -> None:
        for name in NAMES:
            report = run_json(self.capsys, "restore", str(saved / name), "-c", self.file(name))
            assert report["own_ring"] is True

    def client(self) -> dynamo.Client:
        return dynamo.connect(self.url, key=self.key, timeout=10)

    def holds(self) -> dict[str, list[Any]]:
        """Return the siblings of every key, read from all replicas."""
        with self.client() as kv:
            return {entry.key: kv.read(entry.key, r="all").siblings for entry in kv.scan()}

    def logs(self) -> str:
        return "".join(log.read_text() for log in self.folder.glob("*.log"))


@pytest.fixture(params=[("--no-auth",), ()], ids=["plain", "secure"])
def production(
    request: pytest.FixtureRequest, tmp_path: Path, capsys: Out, monkeypatch: pytest.MonkeyPatch
) -> Iterator[tuple[Site, Path]]:
    """A ring in use, and a backup of it."""
    monkeypatch.setenv("DYNAMO_CLUSTER_PARTITIONS", "16")
    site = Site(tmp_path / "production", capsys, *request.param)
    try:
        site.start()
        with site.client() as kv:
            kv.put_many(dict.fromkeys(ORDERS, "real"))
            kv.delete(ORDERS[0])
            kv.put("cart", "left", context=None)
            kv.put("cart", "right", context=None)
        site.init_report("backup", str(tmp_path / "saved"))
        yield site, tmp_path / "saved"
    finally:
        site.stop()


@pytest.mark.heavy
def test_staging_ring_restored_from_a_backup_is_isolated_from_production(
    production: tuple[Site, Path], tmp_path: Path, capsys: Out
) -> None:
    real, saved = production
    staging = Site(tmp_path / "staging", capsys, *([] if real.key else ["--no-auth"]))
    staging.restore(saved)
    for name in NAMES:
        cluster, rows = read_space(staging.folder / name, RING)
        assert cluster == load(Path(staging.file(name)), os.environ).label
        records = [msgspec.msgpack.decode(row) for key, row in rows.items() if key[:2] == b"n/"]
        assert {port for record in records for port in record[2:4]} < staging.ports
        assert b"place" not in read_space(staging.folder / name, META)[1], "it would ask there"
    try:
        staging.start()
        before = {key: ["real"] for key in ORDERS[1:]} | {"cart": ["left", "right"]}
        assert {key: sorted(records) for key, records in staging.holds().items()} == before

        with staging.client() as toy, real.client() as kv:
            toy.put_many(dict.fromkeys(ORDERS, "trial"))
            kv.put_many({f"new:{number}": "paid" for number in range(9)})
            toy.delete(ORDERS[5])
            kv.put(ORDERS[6], "shipped")
        in_staging = before | {key: ["trial"] for key in ORDERS}
        del in_staging[ORDERS[5]]
        in_real = before | {ORDERS[6]: ["shipped"]} | {f"new:{n}": ["paid"] for n in range(9)}

        for restarted in (staging, real, staging):
            restarted.restart()
            for site, expected in ((staging, in_staging), (real, in_real)):
                assert {key: sorted(records) for key, records in site.holds().items()} == expected
                known = site.init_report("status")["nodes"]
                assert {int(node["address"].rpartition(":")[2]) for node in known} < site.ports
        for sign in ("a node has changed its address", "refused a frame", "another process"):
            assert sign not in staging.logs() + real.logs()
    finally:
        staging.stop()


@pytest.mark.slow
@pytest.mark.timeout(0)
def test_staging_and_production_stay_consistent_while_nodes_crash(
    tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    results = twins.play(request.config.getoption("--minutes"), "side by side", tmp_path, print)
    assert {side: (outcome.verdict, outcome.why) for side, outcome in results.items()} == {
        "production": ("valid", []),
        "staging": ("valid", []),
    }


# --- Ring identity --------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def saved(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A backup of three nodes with 16 partitions, next to the directory of the original ring."""
    folder = tmp_path_factory.mktemp("saved")
    with dynamo.local(nodes=3, path=folder / "ring", partitions=16) as ring:
        with ring.client(timeout=10) as kv:
            kv["greeting"] = "hello"
        for name in ring.nodes:
            note, why = ring._transport.backup(ring._process(name).client, str(folder), 30)
            assert note["node"] == name, why
    return folder


@pytest.fixture
def staging(tmp_path: Path, capsys: Out) -> Site:
    site = Site(tmp_path / "staging", capsys, "--no-auth")
    change(site, "n = 3", "partitions = 16\nn = 3")
    return site


def change(site: Site, old: str, new: str) -> None:
    for file in site.folder.glob("*.toml"):
        text = file.read_text()
        assert old in text
        file.write_text(text.replace(old, new))


def test_nodes_restored_on_separate_machines_derive_the_same_new_secret(
    saved: Path, staging: Site, tmp_path: Path
) -> None:
    secrets = []
    for name in NAMES:
        machine = tmp_path / f"machine-{name}"
        machine.mkdir()
        shutil.copy(staging.file(name), machine)
        report = run_json(
            staging.capsys, "restore", str(saved / name), "-c", str(machine / f"{name}.toml")
        )
        assert report["own_ring"] is True
        secrets.append((machine / "cluster.secret").read_text())
        store = open_store(machine / name, "fsync", read_space(machine / name, RING)[0], name)
        assert (store.unclean, store.fresh) == (True, False), "new actors, and no evidence"
        store.close()
        assert (machine / "cluster.secret").stat().st_mode & 0o777 == 0o600
    assert len(set(secrets)) == 1
    old = json.loads((saved / "n1" / "cluster.secret").read_text())
    assert not set(old.values()) & set(json.loads(secrets[0]).values())


def test_restore_dry_run_reports_the_target_ring_and_changes_nothing(
    saved: Path, staging: Site
) -> None:
    before = sorted(staging.folder.rglob("*"))
    untouched = {file: file.stat().st_mtime_ns for file in saved.rglob("*")}
    argv = ["restore", str(saved / "n1"), "-c", staging.file("n1"), "--dry-run"]
    out, _ = run_text(staging.capsys, *argv)
    assert "would belong to a separate ring" in out
    assert sorted(staging.folder.rglob("*")) == before
    argv[3] = str(saved / "ring" / "n1" / "node.toml")
    out, _ = run_text(staging.capsys, *argv)
    assert "belongs to the original ring" in out
    assert {file: file.stat().st_mtime_ns for file in saved.rglob("*")} == untouched


def test_restore_with_the_original_secret_rejoins_that_ring_and_says_so(
    saved: Path, staging: Site
) -> None:
    """Earlier versions copied the secret when they restored a backup."""
    secret = staging.folder / "cluster.secret"
    shutil.copy(saved / "n1" / "cluster.secret", secret)
    argv = ["restore", str(saved / "n1"), "-c", staging.file("n1"), "--dry-run"]
    assert (
        f"at new addresses, because {secret} is that ring's" in run_text(staging.capsys, *argv)[0]
    )
    assert run_json(staging.capsys, *argv)["own_ring"] is False


def test_ring_with_a_renewed_secret_is_recognized_as_the_original(
    saved: Path, tmp_path: Path
) -> None:
    shutil.copytree(saved / "ring", tmp_path / "ring", ignore=shutil.ignore_patterns("ring.run"))
    file = tmp_path / "ring" / "n1" / "node.toml"
    replace_ring_secret(tmp_path / "ring" / "cluster.secret", [])
    settings = backups.load_settings(file)
    assert backups.separate_ring_converter(saved / "n1", settings, file) is None


def test_restore_warns_if_the_running_nodes_have_another_secret(
    tmp_path: Path, capsys: Out
) -> None:
    secret, saved = tmp_path / "ring" / "cluster.secret", tmp_path / "saved"
    argv = ["restore", str(saved / "n2"), "-c", str(tmp_path / "ring/n2/node.toml"), "--dry-run"]
    with dynamo.local(nodes=2, path=tmp_path / "ring", partitions=8) as ring:
        run_json(capsys, "backup", str(saved), "--url", ring.url)
        ring.stop("n2")
        assert not run_json(capsys, *argv)["warnings"]
        replace_ring_secret(secret, [])
        assert "use another secret" in run_json(capsys, *argv)["warnings"][0]


@pytest.mark.parametrize(
    ("old", "new", "said"),
    [
        ("partitions = 16", "partitions = 64", "set partitions = 16 in every node's"),
        ("n = 3", "n = 2", "set n = 3 for all nodes"),
        ('"n3"', '"n4"', "has the nodes n1, n2, n3, but this one has n1, n2, n4"),
    ],
)
def test_restore_with_different_ring_settings_is_refused_without_changes(
    saved: Path, staging: Site, monkeypatch: pytest.MonkeyPatch, old: str, new: str, said: str
) -> None:
    monkeypatch.setenv("DYNAMO_URL", "dynamo://127.0.0.1:9")
    change(staging, old, new)
    before = sorted(staging.folder.rglob("*"))
    for more in ([], ["--dry-run"]):
        argv = ["restore", str(saved / "n1"), "-c", staging.file("n1"), *more]
        _, err = run_text(staging.capsys, *argv, code=exits.REFUSED)
        assert said in err
        assert "--from-backup" in err
        assert "`dynamo import FILE --url NEW_RING`" in " ".join(err.split())
        assert "127.0.0.1:9" not in err, "DYNAMO_URL names production"
    assert sorted(staging.folder.rglob("*")) == before


def test_files_from_a_backup_have_its_node_names_and_fixed_settings(
    tmp_path: Path, capsys: Out
) -> None:
    saved, folder = tmp_path / "saved", tmp_path / "staging"
    with dynamo.local(sites={"eu": 1}, n=1, partitions=4) as ring:
        ring.change([{"verb": "replace", "node": ring.nodes[0], "by": ring.add_node("db")}])
        run_json(capsys, "backup", str(saved), "--fetch", "--url", ring.url)
    report = run_json(capsys, "config", "init", str(folder), "--from-backup", str(saved))
    assert report["files"] == [str(folder / "db.toml")]
    assert not [*folder.glob("*.permit")], "it would start an empty ring"
    assert (folder / "admin.key").exists()
    config = load(folder / "db.toml", {}, make=False).config
    assert (config.partitions, config.n, config.first_site) == (4, 1, "eu")
    assert run_json(capsys, "restore", str(saved / "db"), "-c", report["files"][0])["own_ring"]


@pytest.mark.parametrize("part", ["", "n2"], ids=["whole", "one part"])
def test_files_from_a_backup_place_its_nodes_on_the_hosts_in_order(
    saved: Path, tmp_path: Path, capsys: Out, part: str
) -> None:
    hosts = ["127.0.0.3", "127.0.0.2", "127.0.0.2"]
    options = ["--from-backup", str(saved / part), "--hosts", ",".join(hosts)]
    run_json(capsys, "config", "init", str(tmp_path), *options)
    members = load(tmp_path / "n1.toml", {}, make=False).members
    assert [(x.name, x.host) for x in members] == [*zip(NAMES, hosts, strict=True)]


@pytest.mark.parametrize(
    ("part", "options", "code"),
    [
        ("", ["--hosts", "127.0.0.1,127.0.0.2"], exits.USAGE),
        ("", ["--nodes", "3"], exits.USAGE),
        ("", ["--site", "us"], exits.USAGE),
        ("", ["--join", "n1.toml"], exits.USAGE),
        ("missing", [], exits.USAGE),
        ("ring", [], exits.REFUSED),  # data directories instead of backups
    ],
)
def test_no_files_are_written_for_a_wrong_backup_or_conflicting_options(
    saved: Path, tmp_path: Path, capsys: Out, part: str, options: list[str], code: int
) -> None:
    argv = ["config", "init", str(tmp_path / "staging"), "--from-backup", str(saved / part)]
    run_text(capsys, *argv, *options, code=code)
    assert not (tmp_path / "staging").exists()


def test_steps_for_a_joining_node_name_its_ring_rather_than_that_of_the_environment(
    staging: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DYNAMO_URL", "dynamo://127.0.0.1:9")
    steps = run_json(staging.capsys, "config", "init", "--join", staging.file("n1"))["next"]
    assert [x for x in steps if x.startswith("dynamo cluster")] == [
        f"dynamo cluster {words} --url {staging.url}" for words in ("join n4", "plan", "commit")
    ]


def test_backup_of_another_ring_is_refused_while_the_target_ring_is_running(
    saved: Path, tmp_path: Path, capsys: Out
) -> None:
    """The operator has named the wrong backup."""
    with dynamo.local(nodes=3, path=tmp_path / "ring", partitions=16) as ring:
        ring.stop("n2")
        argv = ["restore", str(saved / "n2"), "-c", str(ring.path / "n2" / "node.toml")]
        _, err = run_text(capsys, *argv, code=exits.REFUSED)
        assert "this ring has running nodes (n1, n3)" in err
        ring.start("n2")
        with ring.client(timeout=10) as kv:
            assert kv.get("greeting") is None
    assert run_json(capsys, *argv)["own_ring"] is True


def test_restore_with_authentication_requires_the_new_rings_secret(
    saved: Path, tmp_path: Path, capsys: Out
) -> None:
    site = Site(tmp_path / "staging", capsys, "--secure")
    (site.folder / "cluster.secret").unlink()
    argv = ["restore", str(saved / "n1"), "-c", site.file("n1")]
    _, err = run_text(capsys, *argv, code=exits.REFUSED)
    assert "copy it from another node of the new ring" in err
    assert not (site.folder / "n1").exists()


def test_derived_secret_depends_on_every_input_and_is_hidden_from_repr() -> None:
    secret = RingSecret("ab" * 8, "cd" * 32)
    assert "cd" not in repr(secret)
    made = [
        separate_ring.derive_secret(secret, "a", 1),
        separate_ring.derive_secret(secret, "a", 2),
        separate_ring.derive_secret(secret, "b", 1),
        secret,
    ]
    assert len(set(made)) == 4
    assert separate_ring.derive_secret(secret, "a", 1) == made[0]
    assert (len(made[0].id), len(made[0].secret)) == (16, 64)
