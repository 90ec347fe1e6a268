"""A generated file takes the settings of an existing one, with its own directory and addresses."""

import json
import re
import shutil
import tomllib
from pathlib import Path

import pytest

import dynamo
from dynamo.cli.common import exits
from dynamo.cli.main import main
from dynamo.operations.configfiles.inheritance import setting_line
from dynamo.server.config import NodeSection, load
from tests.support.commands import run_json, run_text

pytestmark = pytest.mark.thorough

TUNED = {
    "cache_bytes": 500_000_000,
    "drain_ms": 8_000,
    "engine": "sqlite",
    "interval_ms": 50,
    "log": "json",
    "log_level": "warning",
    "requests_per_s": 5_000,
}
WEAK = {"durability": "interval", "faults": True}
EXPOSED = {"listen": "0.0.0.0", "metrics": "db1:9101", "open_metrics": True}


@pytest.fixture(autouse=True)
def _workstation(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    run_json(capsys, "config", "init", "prod", "--hosts", "db1,db2,db3")


def edit(file, **settings):
    text = re.sub(rf"(?m)^({'|'.join(settings)}) =.*\n", "", Path(file).read_text())
    lines = "".join(f"{setting_line(*setting)}\n" for setting in settings.items())
    Path(file).write_text(text.replace("[node]\n", f"[node]\n{lines}"))


def read(file):
    return tomllib.loads(Path(file).read_text())


def join(capsys, *options, code=0):
    argv = ["config", "init", "--join", "prod/n1.toml", *options]
    return " ".join("".join(run_text(capsys, *argv, code=code)).split())


def contents(directory):
    return {file: file.read_bytes() for file in Path(directory).iterdir()}


# --- new nodes ------------------------------------------------------------------------------------


def test_a_new_node_gets_every_setting_except_those_that_weaken_a_guarantee(capsys):
    identity = {"name", "client", "peer", "key_file", "zone", "data_dir"}
    assert {*identity, *TUNED, *WEAK, *EXPOSED} == {*NodeSection.__struct_fields__}
    edit("prod/n1.toml", **TUNED, **WEAK, **EXPOSED)
    printed = join(capsys, "--hosts", "db4")
    node = read("prod/n4.toml")["node"]
    settings = {name: node[name] for name in node.keys() - identity}
    assert settings == TUNED | EXPOSED | {"metrics": "db4:9101", "durability": "fsync"}
    assert 'Not copied from prod/n1.toml: durability = "interval", faults = true.' in printed


def test_a_chosen_setting_is_not_reported_as_missing(capsys):
    edit("prod/n1.toml", durability="interval", engine="sqlite")
    printed = join(capsys, "--hosts", "db4", "--durability", "interval", "--engine", "rocksdb")
    node = read("prod/n4.toml")["node"]
    assert (node["durability"], node["engine"]) == ("interval", "rocksdb")
    assert "Not copied" not in printed


@pytest.mark.parametrize(
    ("data_dir", "host", "expected"),
    [
        ("/data/n1", "db4", "/data/n4"),
        ("/n1/dynamo-n1/data", "db1", "/n1/dynamo-n4/data"),
        ("/mnt/n11", "db4", "/mnt/n11/n4"),
        ("/data", "db4", "/data/n4"),
        ("/data/dynamo", "DB1.", "/data/dynamo-n4"),
        ('/da"ta/é😀/n1/', "db4", '/da"ta/é😀/n4'),
        ("store", "db4", "n4"),
    ],
)
def test_a_new_node_gets_its_own_directory_on_the_same_disk(capsys, data_dir, host, expected):
    edit("prod/n1.toml", data_dir=data_dir)
    printed = join(capsys, "--hosts", host)
    assert read("prod/n4.toml")["node"]["data_dir"] == expected
    assert (f"n4 keeps its data in {expected}." in printed) == (expected != "n4")


def test_an_address_of_another_machine_is_named_instead_of_copied(capsys):
    edit("prod/n1.toml", listen="192.0.2.1", metrics="192.0.2.1:9101", open_metrics=True)
    assert 'listen = "192.0.2.1", metrics = "192.0.2.1:9101".' in join(capsys, "--hosts", "db4")
    assert not EXPOSED.keys() & read("prod/n4.toml")["node"].keys()
    join(capsys, "--hosts", "db1")
    assert read("prod/n5.toml")["node"]["metrics"] == "192.0.2.1:9102"


def test_the_steps_cover_a_replacement(capsys):
    printed = join(capsys, "--hosts", "db4,db5")
    assert "add prod/n4.toml prod/n5.toml dynamo cluster join n4 n5" in printed
    assert "dynamo cluster replace MEMBER n5" in printed


# --- existing members -----------------------------------------------------------------------------


def test_a_member_keeps_its_key_zone_and_settings_at_a_new_address(capsys):
    edit("prod/n3.toml", **TUNED, **WEAK, data_dir="/data", metrics="db3:9101", open_metrics=True)
    file = Path("prod/n3.toml")
    file.write_text(f'{file.read_text()}zone = "c"\n[tuning]\ngossip_ms = 500\n')
    before, previous = load(file, {}, make=False), file.read_text()
    for _ in range(2):
        join(capsys, "--members", "n3", "--hosts", "db4")
        after = load(file, {}, make=False)
        assert (after.members, after.seeds) == ([], ["db1:7101", "db2:7101"])
        assert (after.me, str(after.metrics)) == (before.me._replace(host="db4"), "db4:9101")
        for name in (*TUNED, *WEAK, "data_dir", "key", "config"):
            assert getattr(after, name) == getattr(before, name), name
        assert [x.read_text() for x in Path("prod").glob("*.before-*")] == [previous]


def test_members_that_move_together_are_each_others_seeds(capsys):
    join(capsys, "--members", "n1,n2,n3", "--hosts", "db4,db5,db6")
    assert read("prod/n2.toml")["cluster"]["seeds"] == ["db4:7101", "db6:7101"]


def test_a_member_without_a_file_is_taken_from_the_member_list(capsys):
    edit("prod/n1.toml", data_dir="/data/n1", faults=True)
    before = load(Path("prod/n3.toml"), {}, make=False)
    Path("prod/n3.toml").unlink()
    assert "faults = true" in join(capsys, "--members", "n3")
    after = load(Path("prod/n3.toml"), {}, make=False)
    assert (after.me, after.key, after.data_dir) == (before.me, before.key, Path("/data/n3"))


@pytest.mark.parametrize(
    ("options", "code"),
    [
        ("--members n2,n3", exits.REFUSED),  # n3 has no key
        ("--members n9", exits.REFUSED),
        ("--members other", exits.USAGE),
        ("--members n2,n2", exits.USAGE),
        ("--members n2,", exits.USAGE),
        ("--members ../n2", exits.USAGE),
        ("--members n2 --hosts db4,db5", exits.USAGE),
        ("--members n1,n2 --hosts db4,db4", exits.USAGE),
        ("--members n2 --hosts db1", exits.USAGE),
        ("--members n2 --hosts db_4:", exits.USAGE),
        ("--members n2 --site us", exits.USAGE),
        ("--members n2 elsewhere", exits.USAGE),
    ],
)
def test_no_file_changes_unless_every_member_can_be_written(capsys, options, code):
    Path("prod/n3.key").unlink()
    shutil.copy("prod/n2.toml", "prod/other.toml")
    before = contents("prod")
    join(capsys, *options.split(), code=code)
    assert contents("prod") == before


# --- backups --------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    """A backup of two nodes."""
    saved = tmp_path_factory.mktemp("original") / "saved"
    with dynamo.local(nodes=2, partitions=4, auth=True, engine="sqlite") as ring:
        key = str(saved.with_name("shop.key"))
        for words in (
            ["keys", "new", "shop", "--allow", "write:carts", "--out", key],
            ["cluster", "reweight", "n2", "3"],
            ["cluster", "commit", "--yes", "--wait"],
            ["backup", str(saved), "--fetch"],
        ):
            assert main([*words, "--url", ring.url]) == 0
    return saved


def copy_of(original, capsys, *options, **settings):
    """Configure a ring from the backup, as if its nodes had had these settings."""
    shutil.copytree(original, "saved")
    for name in ("n1", "n2") if settings else ():
        shutil.copy(f"prod/{name}.toml", f"saved/{name}/node.toml")
        edit(f"saved/{name}/node.toml", **json.loads(json.dumps(settings).replace("1", name[1])))
    capsys.readouterr()
    report = run_json(capsys, "config", "init", "new", "--from-backup", "saved", *options)
    return read("new/n1.toml"), " ".join(report["notes"])


@pytest.mark.net
def test_a_copy_on_new_hosts_keeps_the_settings_but_no_directory_or_address(original, capsys):
    settings = TUNED | WEAK | {"data_dir": "/data/n1", "metrics": "db1:9000", "open_metrics": True}
    file, notes = copy_of(original, capsys, "--hosts", "db4,db5", **settings)
    assert file["node"].items() >= TUNED.items()
    assert (file["node"]["data_dir"], file["node"]["metrics"]) == ("/data/n1-restored", "db4:9000")
    assert [member.get("weight", 1) for member in file["members"]] == [1, 3]
    assert 'durability = "interval", faults = true' in notes
    assert "applications need new access keys" in notes
    assert "shop: write:carts" in notes


@pytest.mark.net
def test_a_copy_on_this_machine_takes_nothing_that_describes_a_server(original, capsys):
    settings = TUNED | {"data_dir": "/data/n1", "listen": "0.0.0.0", "metrics": "127.0.0.2:9000"}
    file, notes = copy_of(original, capsys, **settings)
    assert (file["node"]["data_dir"], file["node"]["log"]) == ("n1", "json")
    for name in ("cache_bytes", "listen", "metrics"):
        assert name not in file["node"]
        assert f"{name} = " in notes
    assert 'data_dir = "/data/n1"' in notes
    assert "applications need new access keys" in notes


@pytest.mark.net
def test_a_copy_avoids_the_ports_and_the_directory_of_a_local_ring(original, capsys, monkeypatch):
    port = int(read(original / "n1/node.toml")["node"]["client"].rpartition(":")[2])
    monkeypatch.setattr("dynamo.operations.configfiles.from_backup.DEFAULT_PORT", port)
    shutil.copytree(original, "saved")
    edit("saved/n1/node.toml", data_dir=str(Path("new/n1").resolve()))
    run_json(capsys, "config", "init", "new", "--from-backup", "saved")
    node = read("new/n1.toml")["node"]
    assert (node["client"] != f"127.0.0.1:{port}", node["data_dir"]) == (True, "n1-restored")
    argv = ["config", "init", "same", "--from-backup", "saved", "--client-port", str(port)]
    assert "only if that ring is gone" in " ".join(run_json(capsys, *argv)["notes"])


@pytest.mark.net
@pytest.mark.parametrize("text", [b"", b"\xff\0", b"node = 1", b'[node]\nname = "n1"\nlog = "x"'])
def test_an_unusable_saved_file_gives_the_defaults(original, capsys, text):
    shutil.copytree(original, "saved")
    for name in ("n1", "n2"):
        Path(f"saved/{name}/node.toml").write_bytes(text)
    report = run_json(capsys, "config", "init", "new", "--from-backup", "saved")
    assert "the settings are the defaults" in " ".join(report["notes"])


@pytest.mark.net
def test_a_copy_is_not_written_beside_the_secret_of_the_original(original, capsys):
    Path("new").mkdir()
    shutil.copy(original / "n1/cluster.secret", "new")
    argv = ["config", "init", "new", "--from-backup", str(original), "--force"]
    run_text(capsys, *argv, code=exits.REFUSED)
    assert [file.name for file in Path("new").iterdir()] == ["cluster.secret"]


@pytest.mark.net
def test_restore_picks_the_part_of_its_node_and_prints_no_command_that_starts_it(original, capsys):
    report = run_json(capsys, "config", "init", "new", "--from-backup", str(original / "n1"))
    assert report["next"][1] == f"dynamo restore {original} -c new/n2.toml"
    printed = "".join(run_text(capsys, *report["next"][1].split()[1:]))
    assert json.loads(Path("new/n2/restored.json").read_text())["node"] == "n2"
    assert "node start" not in printed
    _, error = run_text(capsys, "restore", str(original), "-c", "prod/n3.toml", code=exits.REFUSED)
    assert "none of n3" in " ".join(error.split())


@pytest.mark.net
def test_a_restore_without_the_node_key_names_the_way_to_a_separate_ring(original, capsys):
    Path("prod/n1.key").unlink()
    argv = ["restore", str(original / "n1"), "-c", "prod/n1.toml"]
    error = " ".join(run_text(capsys, *argv, code=exits.USAGE)[1].split())
    assert f"--from-backup {original} " in error
    assert "secret file" not in error


@pytest.mark.net
def test_salvage_warns_of_a_member_without_a_directory(original, capsys):
    shutil.copytree(original / "n1", "some/n1")
    for directory, is_short in (original, False), ("some", True), ("some/n1", False):
        assert main(["salvage", str(directory)]) == 0
        assert ("member n2" in " ".join(capsys.readouterr().err.split())) == is_short
