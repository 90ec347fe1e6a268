"""Suggested commands reach the same ring, bucket, group and key when a shell runs them."""

from __future__ import annotations

import io
import os
import re
import shutil
import subprocess
from datetime import UTC, datetime
from itertools import count

import pytest

import dynamo
from dynamo.admin import suggest
from dynamo.admin.connection import AdminConnection
from dynamo.cli.common import exits, show
from dynamo.client.formatting import escaped, key_arg
from tests.support.commands import run_json, run_text

pytestmark = pytest.mark.thorough

AWKWARD = [
    "a b", "it's", '"$(echo x)" `echo y` $HOME', "a;b&c|d>e", "*", "~", "#x", "!!", "-n", "--json",
    "-", "a\\nb", "100%s", "tab\there", "end\n", "\x1b[2J", "é😀", "b64:AA==", "text:x", "int:7",
]  # fmt: skip
_numbers = count()


def arguments(line, shell="sh"):
    """Return the arguments that a shell passes to `dynamo` for this command line."""
    script = f"dynamo() {{ printf '%s\\0' \"$@\"; }}; {line}"
    output = subprocess.run([shell, "-c", script], capture_output=True, check=True).stdout
    return [os.fsdecode(word) for word in output.split(b"\0")[:-1]]


def suggested(output, name):
    return arguments(re.search(rf"dynamo {name} .*", "\n".join(output))[0])


@pytest.mark.net
@pytest.mark.parametrize("shell", ["sh", "bash"])
def test_a_shell_reads_any_path_back(shell):
    if not shutil.which(shell):
        pytest.skip(f"{shell} is not installed")
    paths = [*AWKWARD, os.fsdecode(b"\xff.csv")]
    if shell == "sh":
        paths.remove("end\n")  # needs $'...', which older shells lack
    line = suggest.command("import", *paths, bucket="-b")
    assert escaped(line) == line
    assert arguments(line, shell) == ["import", "-b", "-b", "--", *paths]


def test_json_and_suggestions_survive_an_ascii_terminal(monkeypatch):
    terminal = io.TextIOWrapper(io.BytesIO(), "ascii", "backslashreplace")
    monkeypatch.setattr("sys.stderr", terminal)
    assert suggest.key("é") == "b64:w6k="
    assert show.json_line("é", terminal) == '"\\u00e9"'


DB1, DB2, DEFAULT = "dynamo://db1:7001", "dynamo://db2:7001", "dynamo://127.0.0.1:7001"


@pytest.mark.parametrize(
    ("exported", "given", "repeated"),
    [
        (DB1, None, None),
        (DB1, DB1, None),
        (f"{DB1}?key=a.key", None, None),
        (None, None, None),
        (DB1, DB2, DB2),
        (DB1, DEFAULT, DEFAULT),
        (DB1, f"{DB1}?key=a.key", f"'{DB1}?key=a.key'"),
        (f"{DB1}/carts", DB1, DB1),
        (None, DEFAULT, DEFAULT),
    ],
)
def test_read_only_advice_repeats_only_a_url_that_differs_from_the_environment(
    monkeypatch, capsys, exported, given, repeated
):
    def refuse(*_, **__):
        raise dynamo.DynamoError("run `dynamo cluster plan`")

    monkeypatch.setattr(AdminConnection, "client", refuse)
    monkeypatch.setenv("DYNAMO_URL", exported or "")
    monkeypatch.setenv("DYNAMO_KEY", "admin.key")
    _, error = run_text(capsys, "get", "k", *(("--url", given) if given else ()), code=exits.FAILED)
    assert error == f"dynamo: run `dynamo cluster plan{f' --url {repeated}' if repeated else ''}`\n"


def test_advice_about_one_node_keeps_the_options_in_the_exported_url(monkeypatch):
    monkeypatch.setenv("DYNAMO_URL", f"{DB1}?key=a.key")
    with suggest.targeting(None, None):
        assert suggest.command("quarantine", url=DB2).endswith(f" --url '{DB2}?key=a.key'")
        assert suggest.command("status", url=DB1) == "dynamo status"


def test_advice_in_the_console_does_not_depend_on_the_environment(monkeypatch):
    monkeypatch.setenv("DYNAMO_URL", DB1)
    monkeypatch.setenv("DYNAMO_KEY", "a.key")
    with AdminConnection(DB1, None).suggestions():
        assert suggest.command("cluster commit").endswith(f" --url '{DB1}?key=a.key'")


@pytest.fixture(scope="module")
def ring():
    with dynamo.local(nodes=1, durability="memory", partitions=8) as ring:
        yield ring


@pytest.mark.net
class TestOnARing:
    @pytest.fixture
    def kv(self, ring, monkeypatch, tmp_path):
        monkeypatch.chdir(tmp_path)
        monkeypatch.setenv("DYNAMO_URL", "invalid")
        with ring.client(timeout=10) as kv:
            self.where = "--url", ring.url, "-b", f"my shop's {next(_numbers)}"
            yield kv.bucket(self.where[-1])

    @pytest.mark.parametrize("group", [None, "int:1", b"-\xff"])
    def test_every_conflict_suggests_a_working_resolve_command(self, kv, capsys, group):
        keys, where, place = [*AWKWARD, b"\0\xff"], self.where, kv
        if group is not None:
            keys += [0, -7, datetime(2030, 1, 1, tzinfo=UTC)]
            where, place = (*where, "-g", key_arg(group)), kv.group(group)
        ways = [
            ("get", [], exits.CONFLICT),
            ("explain", [], exits.OK),
            ("put", ["3"], exits.CONFLICT),
            ("delete", [], exits.CONFLICT),
        ]
        for at, key in enumerate(keys):
            name, more, code = ways[at % len(ways)]
            for value in (1, 2):
                place.put(key, value, context=None)
            word = key_arg(key, group is not None)
            output = run_text(capsys, name, *where, "--", word, *more, code=code)
            run_text(capsys, *suggested(output, "resolve"))
            assert place.read(key).siblings in ([1], [2])
        assert sum(1 for _ in kv.scan()) == len(keys)

    @pytest.mark.parametrize("command", [("range", "g"), ("scan", "-g", "g")])
    def test_a_listing_continues_in_the_same_group(self, kv, capsys, command):
        kv["plain"] = 0
        kv.group("g").put_many({1: 0, "int:1": 0, "z": 0}).check()
        output = run_text(capsys, *command, *self.where, "--limit", "2")
        rest = run_text(capsys, *suggested(output, command[0]))
        assert (output[0] + rest[0]).split() == ["int:1", "text:int:1", "z"]

    def test_commands_keep_a_grouped_key_apart_from_a_plain_one(self, kv, capsys):
        kv["k"] = kv.group("other")["k"] = "kept"
        where = *self.where, "-g", "ada"
        run_json(capsys, "put", "k", "1", *where)
        run_json(capsys, "add", "int:7", "2", *where)
        assert run_json(capsys, "get", "int:7", *where)["siblings"] == ["2"]
        assert run_json(capsys, "siblings", "k", *where)["siblings"] == ["1"]
        assert sorted(run_text(capsys, "scan", *self.where)[0].splitlines()) == [
            "int:7 in group ada", "k", "k in group ada", "k in group other",
        ]  # fmt: skip
        run_json(capsys, "delete", "k", *where)
        clear = "bucket", "clear", kv.name, "-g", "ada", "--yes", *self.where[:2]
        assert run_json(capsys, *clear)["deleted"] == 1
        assert [entry.value for entry in kv.scan()] == ["kept", "kept"]

    def test_an_interrupted_clear_is_finished_with_the_same_selection(
        self, kv, capsys, monkeypatch
    ):
        def interrupt(*_, **__):
            raise KeyboardInterrupt

        kv["-a"] = 1
        kv.group("int:1").put_many({"-a": 1, "b": 1}).check()
        clear = "bucket", "clear", kv.name, "-g", "int:1", "--prefix", "-", "--yes"
        with monkeypatch.context() as patch:
            patch.setattr(dynamo.Bucket, "delete_all", interrupt)
            output = run_text(capsys, *clear, *self.where[:2], code=exits.INTERRUPTED)
        run_text(capsys, *suggested(output, "bucket"))
        assert {(x.group, x.key) for x in kv.scan()} == {(None, "-a"), ("int:1", "b")}
