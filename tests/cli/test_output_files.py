"""No output replaces an access key, a secret or a node's file, and other files need a question."""

from __future__ import annotations

import json
import os
from pathlib import Path

import click
import pytest

import dynamo
from dynamo.cli.common.exits import OK, REFUSED
from tests.support.plugins.engines import ENGINES
from tests.support.rings.processes.operator_ring import run, succeed
from tests.tools.command_reference import all_commands

pytestmark = pytest.mark.net

# The commands that can replace the file "out", or a file in the directory "results".
WRITERS = {
    "export": ("export out", "out"),
    "ring": ("ring --svg out", "out"),
    "sim shrink": ("sim shrink 2 --profile short --out out", "out"),
    "bench": ("bench --out results", "results/report.html"),
}
# The other commands that take a path: they read it, never replace it, or exist to update it.
OTHERS = {
    *("backup", "config check", "config init", "config show", "demo", "gateway"),
    *("import", "keys admit", "keys init", "keys new", "keys renew", "keys rotate", "keys update"),
    *("node bootstrap", "node start", "node stop", "restore", "salvage", "secret install"),
    *("secret retire", "secret status", "secret use", "sim replay", "sim run", "verify"),
    *("hosts add", "hosts downgrade", "hosts restore", "hosts start", "hosts upgrade"),
}
PROTECTED = ("admin.key", "n1.key", "cluster.secret", "n1.toml", "tokens", "tls.pem")


@pytest.fixture(scope="module")
def local():
    with dynamo.local(nodes=1, partitions=4) as ring, ring.client(timeout=10) as kv:
        for bucket in "shop", "other":
            kv.bucket(bucket).put_many({"cart:1": 1, "user:1": 2}, raise_on_error=True)
        yield ring


@pytest.fixture(autouse=True)
def directory(local, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DYNAMO_URL", local.url)
    succeed("config init prod --nodes 2 --secure")
    Path("prod/tokens").write_text(f"# the shop\n{'a1' * 32} shop.key\n")
    Path("prod/tls.pem").write_text("-----BEGIN EC PRIVATE KEY-----\n")
    Path("results").mkdir()


def writer(command: str) -> tuple[str, Path]:
    if command == "bench":
        pytest.importorskip("hdrh")
        pytest.importorskip("matplotlib")
    return WRITERS[command][0], Path(WRITERS[command][1])


def assert_protected(line: str, file: Path) -> None:
    before = file.read_bytes()
    outcome = run(f"{line} --yes --json")
    assert (outcome.code, file.read_bytes()) == (REFUSED, before), (line, file)
    assert json.loads(outcome.err)["code"] == "unsafe"


def test_every_command_that_takes_a_path_is_classified():
    def is_path(parameter: click.Parameter) -> bool:
        return isinstance(parameter.type, click.Path) or "FILE" in (parameter.metavar or "")

    paths = {name for name, x in all_commands().items() if any(map(is_path, x.params))}
    assert paths == {*WRITERS, *OTHERS}


@pytest.mark.parametrize("command", WRITERS)
@pytest.mark.parametrize("link", [os.symlink, os.link, os.rename])
def test_keys_secrets_and_configuration_are_refused_under_any_name(command, link):
    line, output = writer(command)
    for name in PROTECTED:
        link(Path("prod", name).absolute(), output)
        assert_protected(line, output)
        output.unlink()


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_key_that_an_editor_has_saved_is_refused(encoding):
    key = json.loads(Path("prod/admin.key").read_text())
    Path("out").write_text(json.dumps(key, indent=2), encoding, newline="\r\n")
    assert_protected("export out", Path("out"))


@pytest.mark.parametrize("draft", ["partial", "partial.info", "partial.sums", "partial.gz"])
def test_the_temporary_files_of_an_export_replace_no_key(draft):
    os.link("prod/admin.key", f"out.gz.{draft}")
    assert_protected("export out.gz --restart", Path("prod/admin.key"))


def test_an_export_to_a_descriptor_appends_to_no_key():
    with open("prod/admin.key", "ab") as key:
        assert_protected(f"export /dev/fd/{key.fileno()}", Path("prod/admin.key"))


def test_config_init_replaces_no_key_through_a_link():
    Path("results/dynamo.toml").symlink_to("../prod/admin.key")
    assert_protected("config init results --force", Path("prod/admin.key"))


@pytest.mark.thorough
@pytest.mark.parametrize("engine", ENGINES)
def test_the_files_of_a_node_and_of_its_backup_are_refused(engine):
    with dynamo.local(nodes=1, partitions=4, path="node", engine=engine) as ring:
        succeed(f"backup saved --url {ring.url}")
    files = [x for name in ("node", "saved") for x in Path(name).rglob("*") if x.is_file()]
    assert len(files) > 15
    for file in files:
        assert_protected(f"export {file}", file)
    Path("node/n1/data").rename("data")  # as a server has it
    Path("out").symlink_to("data/CURRENT")
    assert_protected("ring --svg out", Path("out"))
    before = Path("data/CURRENT").read_bytes()
    os.link("data/CURRENT", "hard")
    succeed("ring --svg hard --allow-overwrite")
    succeed("export data/night.jsonl", "export data/night.jsonl")
    assert Path("data/CURRENT").read_bytes() == before


@pytest.mark.parametrize("command", WRITERS)
def test_replacing_another_file_asks_at_a_terminal(command):
    line, output = writer(command)
    output.write_text("notes")
    outcome = run(line, typed="no")
    assert (outcome.code, outcome.has_asked, output.read_text()) == (REFUSED, True, "notes")
    assert f"this replaces {output}" in outcome.err
    assert not [*Path().glob("*.partial*")]


@pytest.mark.parametrize("line", ["export out", "ring --svg out"])
@pytest.mark.parametrize(("option", "typed"), [("--allow-overwrite", None), ("", "yes")])
def test_another_file_is_replaced_only_with_a_flag_or_an_answer(line, option, typed):
    Path("out").write_text('{"id": "7", "secret": "a record of the user"}\n')
    for outcome in run(line), run(f"{line} --yes", typed="yes"):
        assert (outcome.code, "--allow-overwrite" in outcome.err) == (REFUSED, True)
    assert "a record" in Path("out").read_text()
    outcome = run(f"{line} {option}", typed)
    assert (outcome.code, outcome.err.count("Warning: this replaces out")) == (OK, 1)
    assert "a record" not in Path("out").read_text()
    assert "Warning" not in succeed(line).err


def test_an_export_of_unknown_origin_is_replaced_after_a_warning():
    Path("out").write_text('{"bucket":"shop","key":"a","siblings":[1]}\n')
    assert "Warning: this replaces out" in succeed("export out").err


@pytest.mark.parametrize("file", ["out", "out.gz"])
@pytest.mark.parametrize(
    ("old", "new", "asks"),
    [
        ("", "", False),
        ("-b shop", "-b shop", False),
        ("-b shop --prefix cart:", "-b shop", False),
        ("-b typo", "-b shop", False),
        ("", "-b shop", True),
        ("-b other", "-b shop", True),
        ("-b shop", "-b shop --prefix cart:", True),
    ],
)
def test_an_export_replaces_one_of_the_same_buckets_without_a_question(file, old, new, asks):
    Path(file).touch()
    assert not run(f"export {file} {old}", typed="no").has_asked
    outcome = run(f"export {file} {new}", typed="no")
    assert (outcome.has_asked, "Warning" in outcome.err) == (asks, asks)
