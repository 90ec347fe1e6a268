"""Commands that are given the directory of an embedded ring instead of a URL."""

import json
import os
import shlex
import shutil
from pathlib import Path

import pytest

import dynamo
from dynamo.admin import suggest
from dynamo.cli.common import exits
from dynamo.cli.main import main
from dynamo.embedded import locate
from tests.support.commands import run_json, run_text

pytestmark = [pytest.mark.thorough, pytest.mark.net]


@pytest.fixture(autouse=True)
def _home(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))


@pytest.fixture(scope="module", params=[False, True], ids=["open", "auth"])
def ring(request, tmp_path_factory):
    path = tmp_path_factory.mktemp("rings") / "my data"
    with dynamo.local(nodes=1, path=path, partitions=4, auth=request.param) as ring:
        with ring.client(timeout=30) as kv:
            kv["k"] = "v"
        yield ring


def error_of(capsys, *argv: str, code: int) -> dict[str, str]:
    return json.loads(run_text(capsys, *argv, "--json", code=code)[1])


def test_every_form_of_the_path_selects_the_ring(ring, capsys, monkeypatch):
    monkeypatch.setenv("DYNAMO_KEY", "key-of-another-ring")
    for name in ("db1", "db1:7001"):
        Path(name).symlink_to(ring.path)
    for form in (str(ring.path), "db1", "db1/", "~/db1", "./db1:7001"):
        assert run_text(capsys, "get", "k", "--url", form)[0].strip() == "v"
    assert error_of(capsys, "get", "k", "--url", "db1:7001", code=exits.USAGE)
    monkeypatch.setenv("DYNAMO_URL", "db1")
    assert run_json(capsys, "backup", "saved", "--fetch")["nodes"][0]["keys"] == 1


@pytest.mark.parametrize("name", ["missing", "empty", "file", "file/below"])
def test_another_path_is_a_usage_error_and_is_not_created(capsys, name):
    Path("empty").mkdir()
    Path("file").touch()
    assert "embedded ring" in error_of(capsys, "status", "--url", name, code=exits.USAGE)["message"]
    assert sorted(map(str, Path().rglob("*"))) == ["empty", "file"]


def test_a_closed_ring_is_not_started_or_changed(capsys, monkeypatch):
    dynamo.local(nodes=1, path="data", partitions=4).open().close()
    before = {path: path.stat().st_mtime_ns for path in Path().rglob("*")}
    monkeypatch.setenv("DYNAMO_URL", "data")
    for line in ("backup saved --fetch", "put k v", "health"):
        assert "not running" in error_of(capsys, *line.split(), code=exits.UNREACHABLE)["message"]
    assert run_json(capsys, "version")["nodes"] is None
    assert {path: path.stat().st_mtime_ns for path in Path().rglob("*")} == before


@pytest.mark.parametrize("copy", [shutil.copy, os.link])
def test_stale_files_do_not_lead_to_the_ring_that_has_their_port(ring, capsys, copy):
    ignored = shutil.ignore_patterns("users", "data")
    shutil.copytree(ring.path, "stale", ignore=ignored, copy_function=copy)
    if copy is shutil.copy:
        Path("stale/ring.place").unlink()  # so that only the locks reveal it, as after kill -9
    assert error_of(capsys, "put", "k", "wrong", "--url", "stale", code=exits.UNREACHABLE)


def test_a_running_node_whose_port_belongs_to_another_ring_is_rejected(ring, capsys, monkeypatch):
    with dynamo.local(nodes=1, path="data", partitions=4, durability="memory") as other:
        assert run_json(capsys, "status", "--url", "data")["nodes"][0]["state"] == "up"
        taken = locate.locate("data")._replace(url=ring.url, key_file=None)
        monkeypatch.setattr(locate, "locate", lambda _: taken)
        for line in ("put k wrong", "status"):
            error = error_of(capsys, *line.split(), "--url", str(other.path), code=exits.FAILED)
            assert error["error"] == "WrongRing"


def test_a_ring_with_a_dead_node_is_reached_and_advice_repeats_the_directory(capsys, monkeypatch):
    monkeypatch.setenv("DYNAMO_KEY", "key-of-another-ring")
    with dynamo.local(nodes=2, path="data", partitions=4) as ring:
        ring.kill("n1")
        assert locate.locate("data").url == ring.url_of("n2")
        nodes = run_json(capsys, "status", "--url", "data")["nodes"]
    assert [node["answers"] for node in nodes] == [False, True]
    with suggest.targeting("my data", None):
        assert shlex.split(suggest.command("cluster remove", "n1"))[-2:] == ["--url", "my data"]


def test_an_unreadable_directory_is_not_reported_as_stopped(ring, capsys, monkeypatch):
    def deny(path):
        raise PermissionError(13, "Permission denied", str(path))

    monkeypatch.setattr(Path, "read_bytes", deny)
    error = error_of(capsys, "status", "--url", str(ring.path), code=exits.USAGE)
    assert "cannot read" in error["message"]


def test_node_stop_takes_no_access_key_from_a_directory_in_the_environment(ring, monkeypatch):
    if not (ring.path / "admin.key").exists():
        pytest.skip("only a node with an access key asks for one")
    monkeypatch.setenv("DYNAMO_URL", "missing")
    monkeypatch.setattr(
        "dynamo.operations.configfiles.admin_key.find_admin_key", lambda settings: None
    )
    assert main(["node", "stop", "-c", str(ring.path / "n1" / "node.toml")]) == exits.REFUSED


def test_a_backup_names_its_directory_and_says_that_it_stays_on_the_nodes(ring, capsys, tmp_path):
    out, err = run_text(capsys, "backup", "list", "--url", ring.url)
    assert f"directory {tmp_path / 'list'} on each node's own machine" in err
    assert "--fetch" in out
