"""CLI tests that need no ring: parsing, help, escaping, exit codes and the analysis in `explain`.

Tests that need running nodes are in test_cli_net.
"""

from __future__ import annotations

import io
import json
import os
import re
import subprocess
import sys
from base64 import b64encode
from collections.abc import Collection
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import click
import pytest

from dynamo.admin import key_view
from dynamo.admin.buckets import default_properties, describe_properties
from dynamo.admin.connection import Topology
from dynamo.admin.errors import Refused, Unfinished, Unhealthy
from dynamo.admin.explain import next_step, notes
from dynamo.admin.health.findings import CheckInput
from dynamo.admin.health.verdict import verdict
from dynamo.admin.membership import Membership
from dynamo.admin.suggest import shell_word
from dynamo.admin.survey import Survey
from dynamo.cli.change import tasks
from dynamo.cli.command_table import COMMANDS, SECTIONS
from dynamo.cli.common import exits, show
from dynamo.cli.common.guesses import GUESSES
from dynamo.cli.common.progress import progress
from dynamo.cli.common.shared import DURATION, command
from dynamo.cli.group import cli
from dynamo.cli.main import main
from dynamo.cli.values.writing import parse_value
from dynamo.client import errors
from dynamo.client.causality.context import Context
from dynamo.client.formatting import (
    duration_text,
    escaped,
    key_arg,
    size_text,
    value_json,
    value_text,
)
from dynamo.client.parsing import parse_key
from dynamo.core.cluster.ring import Member, OwnershipTable, full_key
from dynamo.core.values.crdt import CRDT_TAG
from dynamo.core.values.touches import ACTOR_PREFIX
from dynamo.net.addresses import Address
from dynamo.server.config import ConfigError
from dynamo.sim.runs.profiles import PROFILES
from tests.support.commands import run_text
from tests.support.fakes.stalls import ignore_stalls
from tests.support.fakes.status_replies import node_status

NOBODY = "dynamo://127.0.0.1:9"
# The commands that do not connect to a ring.
WITHOUT_URL = (
    *("completion", "config", "demo", "docs", "keys init", "keys renew"),
    *("keys update", "node bootstrap", "node start", "restore", "salvage", "sim", "verify"),
)


def every_command() -> list[tuple[str, click.Command]]:
    """Return (words, command) for every command, including subcommands."""
    commands = []
    ctx = click.Context(cli)
    for name in COMMANDS:
        top = cli.get_command(ctx, name)
        if isinstance(top, click.Group):
            commands += [(f"{name} {verb}", inner) for verb, inner in top.commands.items()]
        elif top is not None:
            commands.append((name, top))
    return commands


# --- help ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(("words", "command"), every_command(), ids=lambda value: str(value))
def test_help_begins_with_examples_and_names_the_common_options(
    words: str, command: click.Command, capsys: pytest.CaptureFixture[str]
) -> None:
    for flag in ("-h", "--help"):
        assert main([*words.split(), flag]) == exits.OK
        out = capsys.readouterr().out
        assert out.startswith("Examples:\n  ")
        assert f"dynamo {words.split()[0]}" in out.partition("Usage:")[0]
        assert "--json" in out
        assert ("  --url URL" in out) != words.startswith(WITHOUT_URL)
        has_timeout = words in ("demo", "node bootstrap") or not words.startswith(WITHOUT_URL)
        assert ("  --timeout TIME" in out) == has_timeout
        assert max(map(len, out.splitlines())) <= 100


@pytest.mark.parametrize("argv", [[], ["--help"], ["node"], ["config"]])
def test_no_command_prints_help(argv: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(argv) == exits.OK
    assert capsys.readouterr().out.startswith("Examples:")


@pytest.mark.parametrize(("words", "command"), [x for x in every_command() if " " in x[0]], ids=str)
def test_group_help_shows_whole_summaries(
    words: str, command: click.Command, capsys: pytest.CaptureFixture[str]
) -> None:
    main([words.split()[0], "--help"])
    first_sentence = re.split(r"\.(?:\s|$)", command.short_help or command.help or "")[0]
    assert first_sentence
    assert "".join(first_sentence.split()) in "".join(capsys.readouterr().out.split())


def test_rotate_help_names_its_default_file(capsys: pytest.CaptureFixture[str]) -> None:
    main(["keys", "rotate", "--help"])
    assert "NAME.new.key" in capsys.readouterr().out


def test_every_command_is_listed_once_in_the_help() -> None:
    listed = [name for commands in SECTIONS.values() for name in commands]
    assert sorted(listed) == sorted(COMMANDS)


def test_every_option_has_one_long_name() -> None:
    for name, each in every_command():
        for option in each.params:
            assert sum(x.startswith("--") for x in option.opts) <= 1, (name, option.opts)


@pytest.mark.parametrize("words", [[], ["node"], ["node", "stop"]])
def test_help_command(words: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert run_text(capsys, "help", *words) == run_text(capsys, *words, "--help")


def test_help_command_runs_nothing(capsys: pytest.CaptureFixture[str]) -> None:
    assert run_text(capsys, "help", "put", "--", "k") == run_text(capsys, "put", "--help")


@pytest.mark.parametrize(("words", "command"), every_command(), ids=lambda value: str(value))
def test_help_describes_every_option_in_standard_terms(words: str, command: click.Command) -> None:
    options = [x for x in command.params if isinstance(x, click.Option) and not x.hidden]
    assert [option.name for option in options if not option.help] == []
    text = " ".join([command.help or "", *(option.help or "" for option in options)])
    avoided = r"\b(arcs?|owners|stand-ins?|doors?|damaged|aside|answers?|erased?|\w{3,}ize[ds]?)\b"
    assert re.findall(avoided, text) == []


def test_help_names_every_simulator_profile() -> None:
    (option,) = (x for x in dict(every_command())["sim run"].params if x.name == "profile")
    assert re.findall(r"([\w-]+)(?:,| or|\.)", option.help.split(" Without")[0]) == list(PROFILES)


def test_guesses_suggest_existing_commands_for_missing_ones() -> None:
    commands = {words for words, _ in every_command()}
    assert GUESSES.keys() <= commands
    assert commands.isdisjoint(guess for guesses in GUESSES.values() for guess in guesses)


def test_top_level_help_fits_80_columns(capsys: pytest.CaptureFixture[str]) -> None:
    main(["--help"])
    assert max(map(len, capsys.readouterr().out.splitlines())) <= 79


# --- usage errors -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        (["gte", "cart:7"], "did you mean get?"),
        (["stauts"], "did you mean status"),
        (["node", "strat"], "did you mean start"),
        (["frobnicate"], "available: "),
        (["node", "list"], "did you mean 'dynamo status'?"),
        (["node", "status"], "did you mean 'dynamo status'?"),
        (["node", "info"], "available: "),
        (["node", "stop", "n2"], "with -c FILE"),
        (["node", "start", "n2"], "with -c FILE"),
        (
            ["restore", "saved", "-c", "absent.toml"],
            "-c FILE. If it is lost, first copy saved/NODE/",
        ),
        (["get", "k", "--tiemout", "3"], "--timeout"),
        (["put", "k", "v", "--contxt", "x"], "--context"),
        (["--url", NOBODY, "status"], "must follow the command"),
        (["get"], "missing argument 'KEY'"),
        (["get", "k", "--timeout", "soon"], "2, 500ms, 2s or 1m"),
        (["get", "k", "--timeout", "0"], "positive duration"),
        (["get", "k", "--r", "most"], "a positive number, quorum or all"),
        (["get", "b64:!"], "not base64"),
        (["get", ""], "empty"),
        (["put", "k", "{", "--as", "json"], "not JSON"),
        (["put", "k", "NaN", "--as", "json"], "NaN is not a JSON value"),
        (["put", "k", "v", "--context", "abc"], "context token"),
        (["put", "k", "v", "--context", "abc", "--blind"], "cannot be used with"),
        (["resolve", "k"], "either --pick N or --value VALUE"),
        (["get", "k", "--url", "http://x"], "not a dynamo URL"),
        (["get", "k", "--url", "dynamo://x?timeuot=1s"], "did you mean 'timeout'?"),
        (["completion", "tcsh"], "'bash', 'zsh', 'fish'"),
        (["config", "show", "-c", "absent.toml"], "no configuration file absent.toml"),
    ],
)
def test_usage_error_exits_2_with_a_helpful_message(
    argv: list[str], expected: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(argv) == exits.USAGE
    out, err = capsys.readouterr()
    assert out == ""
    assert expected in err
    assert "Traceback" not in err


def test_usage_error_is_an_object_with_json_flag(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["get", "k", "--json", "--tiemout", "3"]) == exits.USAGE
    output = json.loads(capsys.readouterr().err)
    assert set(output) == {"error", "message", "maybe_applied"}
    assert output["maybe_applied"] is False


def test_user_input_is_escaped_in_errors(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["\x1b[2Jget"]) == exits.USAGE
    assert "\x1b" not in capsys.readouterr().err


# --- exit codes ---------------------------------------------------------------------------------


def applied(error: errors.DynamoError) -> errors.DynamoError:
    error.maybe_applied = True
    return error


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (errors.QuorumUnavailable("x"), 1),
        (errors.Overloaded("x"), 1),
        (errors.DiskFull("x"), 1),
        (errors.TooManySiblings("x"), 1),
        (errors.CodecError("x"), 1),
        (errors.AccessDenied("x"), 1),
        (errors.ConfigurationError("x"), 2),
        (errors.KeyInvalid("x"), 2),
        (errors.KeyTooLong("x"), 2),
        (errors.ValueTooLarge("x"), 2),
        (errors.WrongType("x"), 2),
        (errors.BadContext("x"), 2),
        (ConfigError("x"), 2),
        (click.UsageError("x"), 2),
        (errors.ConnectionFailed("x", {}), 3),
        (errors.KeyMissing("x"), 4),
        (errors.NotConverged("x"), 5),
        (Unhealthy("x"), 5),
        (errors.ConflictError("x", key="k", siblings=[], context=Context(b"")), 6),
        (errors.QuorumTimeout("x"), 7),
        (Unfinished("x"), 7),
        (applied(errors.ConnectionFailed("x", {})), 7),
        (applied(errors.QuorumUnavailable("x")), 7),
        (Refused("x"), 8),
        (KeyboardInterrupt(), 130),
        (PermissionError(13, "Permission denied"), 1),
    ],
)
def test_every_error_has_one_exit_code(error: BaseException, code: int) -> None:
    assert exits.of_error(error) == code


@pytest.mark.parametrize("argv", [["get", "k"], ["put", "k", "v"], ["status"], ["explain", "k"]])
def test_unreachable_ring_exits_3(
    argv: list[str], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    ignore_stalls(monkeypatch)
    assert main([*argv, "--url", NOBODY, "--timeout", "150ms"]) == exits.UNREACHABLE
    out, err = capsys.readouterr()
    assert out == ""
    assert "127.0.0.1:9" in err


def test_an_error_with_json_is_one_object_on_stderr(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    ignore_stalls(monkeypatch)
    argv = ["get", "k", "--url", NOBODY, "--timeout", "150ms", "--json"]
    assert main(argv) == exits.UNREACHABLE
    out, err = capsys.readouterr()
    assert out == ""
    output = json.loads(err)
    assert output["error"] == "ConnectionFailed"
    assert output["maybe_applied"] is False


def test_unexpected_exception_propagates(monkeypatch: pytest.MonkeyPatch) -> None:
    def fails(ctx: Any) -> None:
        raise AssertionError("a bug")

    monkeypatch.setattr(cli, "invoke", fails)
    with pytest.raises(AssertionError):
        main(["version"])


# --- small commands -----------------------------------------------------------------------------


def test_version_as_text_and_json(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["version"]) == exits.OK
    assert capsys.readouterr().out.startswith("dynamo ")
    assert main(["version", "--json"]) == exits.OK
    assert {"version", "protocol", "python"} <= set(json.loads(capsys.readouterr().out))
    assert main(["--version"]) == exits.OK
    assert capsys.readouterr().out.startswith("dynamo ")


@pytest.mark.parametrize("name", ["bash", "zsh", "fish"])
def test_completion_scripts(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    if name == "bash" and not os.access("/bin/bash", os.X_OK):
        pytest.skip("click asks bash for its version")
    assert main(["completion", name]) == exits.OK
    assert "_DYNAMO_COMPLETE" in capsys.readouterr().out
    assert main(["completion", name, "--json"]) == exits.OK
    assert set(json.loads(capsys.readouterr().out)) == {"shell", "script"}


def test_shell_completion_suggests_commands(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("_DYNAMO_COMPLETE", "bash_complete")
    monkeypatch.setenv("COMP_WORDS", "dynamo sta")
    monkeypatch.setenv("COMP_CWORD", "1")
    assert main([]) == exits.OK
    assert "status" in capsys.readouterr().out


@pytest.mark.parametrize("words", ["dynamo nosuch", "dynamo cluster nosuch"])
def test_shell_completion_after_an_unknown_command_raises_nothing(
    words: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("_DYNAMO_COMPLETE", "bash_complete")
    monkeypatch.setenv("COMP_WORDS", f"{words} ")
    monkeypatch.setenv("COMP_CWORD", str(len(words.split())))
    assert main([]) == exits.OK


# --- node configuration files -------------------------------------------------------------------


@pytest.fixture
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    for name in list(os.environ):
        if name.startswith("DYNAMO_"):
            monkeypatch.delenv(name)
    return tmp_path


def test_init_writes_a_ring_that_check_accepts(
    here: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["config", "init", "ring", "--nodes", "3", "--json"]) == exits.OK
    output = json.loads(capsys.readouterr().out)
    assert set(output) == {"files", "url", "next"}
    assert output["files"] == ["ring/n1.toml", "ring/n2.toml", "ring/n3.toml"]
    assert main(["config", "check", *output["files"], "--json"]) == exits.OK
    checked = json.loads(capsys.readouterr().out)
    assert [file["node"] for file in checked["files"]] == ["n1", "n2", "n3"]
    assert checked["differences"] == []
    assert f"export DYNAMO_KEY={here / 'ring/admin.key'}" in output["next"]


def test_single_node_init_writes_the_default_config_file(
    here: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["config", "init"]) == exits.OK
    assert "dynamo node start 2> dynamo.log &" in capsys.readouterr().out
    assert main(["config", "check"]) == exits.OK
    assert "n1, the only member" in capsys.readouterr().out


def test_init_overwrites_nothing_unless_forced(
    here: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (here / "dynamo.toml").write_text("mine")
    assert main(["config", "init"]) == exits.REFUSED
    assert (here / "dynamo.toml").read_text() == "mine"
    assert "--force" in capsys.readouterr().err
    assert main(["config", "init", "--force"]) == exits.OK


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (["--name", "a b"], "cluster.name"),
        (["--nodes", "3", "--peer-port", "7002"], "overlap"),
        (["--nodes", "0"], "1<=x<=100"),
    ],
)
def test_failed_init_leaves_no_files(
    options: list[str], expected: str, here: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["config", "init", "ring", *options]) == exits.USAGE
    assert expected in capsys.readouterr().err
    assert list(here.iterdir()) == []


def test_init_with_join_inherits_the_cluster_settings(
    here: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    from dynamo.server.config import load
    from dynamo.server.security.keyring import make_ring_secret

    main(["config", "init", "ring", "--nodes", "3", "--name", "shop", "--no-auth"])
    first = here / "ring" / "n1.toml"
    first.write_text(first.read_text().replace("n = 3", "n = 2") + "\n[tuning]\nprobe_ms = 500\n")
    capsys.readouterr()
    argv = ["config", "init", "--join", "ring/n1.toml", "--nodes", "2", "--zone", "west"]
    assert main([*argv, "--json"]) == exits.OK
    output = json.loads(capsys.readouterr().out)
    assert output["files"] == ["ring/n4.toml", "ring/n5.toml"]
    assert output["next"][2:] == [
        "dynamo cluster join n4 n5",
        "dynamo cluster plan",
        "dynamo cluster commit",
    ]
    make_ring_secret(here / "ring" / "cluster.secret")
    known, joining = load(first, {}), load(here / "ring" / "n5.toml", {})
    assert joining.me == Member("n5", "127.0.0.1", 7005, 7105, "west")
    assert joining.seeds == [f"127.0.0.1:{port}" for port in (7101, 7102, 7103, 7104)]
    assert (joining.cluster, joining.config, joining.members) == (known.cluster, known.config, [])
    # In another directory, names and ports continue after those of the existing nodes.
    assert main(["config", "init", "more", "--join", "ring/n5.toml"]) == exits.OK
    assert "dynamo cluster join n6" in capsys.readouterr().out
    assert load(here / "more" / "n6.toml", {}).cluster == known.cluster
    assert main(["config", "check", "ring/n1.toml", "ring/n4.toml", "more/n6.toml"]) == exits.OK
    assert "n4, with seeds 127.0.0.1:7101" in capsys.readouterr().out
    assert main(["config", "show", "-c", "ring/n4.toml"]) == exits.OK
    assert "No members listed" in capsys.readouterr().out
    assert main(["config", "init", "--zone", "west"]) == exits.USAGE


@pytest.mark.parametrize(("host", "port"), [("10.0.0.2", 7002), ("10.0.0.3", 7001)])
def test_joining_node_gets_ports_unused_on_its_host(here: Path, host: str, port: int) -> None:
    from dynamo.server.config import load

    main(["config", "init", "ring", "--hosts", "10.0.0.1,10.0.0.2"])
    assert main(["config", "init", "--join", "ring/n1.toml", "--hosts", host]) == exits.OK
    member = load(here / "ring" / "n3.toml", {}).me
    assert (member.host, member.client_port, member.peer_port) == (host, port, port + 100)


def test_config_show_lists_value_sources_and_hides_the_secret(
    here: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    main(["config", "init"])
    monkeypatch.setenv("DYNAMO_NODE_DURABILITY", "interval")
    monkeypatch.setenv("DYNAMO_TUNING_PROBE_MS", "500")
    capsys.readouterr()
    assert main(["config", "show", "--json"]) == exits.OK
    out = capsys.readouterr().out
    settings = json.loads(out)["settings"]
    assert settings["node.name"] == {"value": "n1", "source": "file"}
    assert settings["tuning.hint_batch"]["source"] == "default"
    assert settings["tuning.probe_ms"]["value"] == 500
    assert settings["node.durability"] == {
        "value": "interval",
        "source": "environment DYNAMO_NODE_DURABILITY",
    }
    secret = json.loads((here / "cluster.secret").read_text())["secret"]
    assert secret not in out
    assert main(["config", "show"]) == exits.OK
    out = capsys.readouterr().out
    assert secret not in out
    assert "environment DYNAMO_TUNING_PROBE_MS" in out


def test_config_check_reports_inconsistent_and_invalid_files(
    here: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    main(["config", "init", "a", "--nodes", "2"])
    main(["config", "init", "b", "--nodes", "2", "--name", "other"])
    capsys.readouterr()
    assert main(["config", "check", "a/n1.toml", "b/n1.toml"]) == exits.USAGE
    out = capsys.readouterr().out
    assert "b/n1.toml and a/n1.toml disagree on cluster name" in out
    assert "both configure node n1" in out
    (here / "a" / "n2.toml").write_text("[nod]\n")
    assert main(["config", "check", "a/n1.toml", "a/n2.toml", "--json"]) == exits.USAGE
    output = json.loads(capsys.readouterr().out)
    assert [file["ok"] for file in output["files"]] == [True, False]
    assert "did you mean 'node'?" in output["files"][1]["message"]


def test_stopping_a_node_that_is_not_running_succeeds(
    here: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    from dynamo.embedded.processes import free_ports

    client, peer = free_ports(2)
    main(["config", "init", "--client-port", str(client), "--peer-port", str(peer)])
    capsys.readouterr()
    assert main(["node", "stop"]) == exits.OK
    assert "not running" in capsys.readouterr().out
    assert main(["node", "stop", "--json"]) == exits.OK
    output = json.loads(capsys.readouterr().out)
    assert output == {"node": "n1", "pid": None, "was_running": False}


# --- output formatting --------------------------------------------------------------------------

NASTY = "a\x1b[2J\x07\tb\r\nc\x7f\x9b\u202ed\u2028\ufeff"


def test_terminal_control_characters_are_escaped() -> None:
    shown = escaped(NASTY)
    assert not re.search("[\x00-\x1f\x7f-\x9f\u202a-\u202e\u2028\ufeff]", shown)
    assert shown == "a\\x1b[2J\\x07\\tb\\r\\nc\\x7f\\x9b\\u202ed\\u2028\\ufeff"
    assert escaped("naïve café – 日本 👍") == "naïve café – 日本 👍"


@pytest.mark.parametrize("value", [NASTY, {"k\x1b": NASTY}, [NASTY], NASTY.encode()])
def test_values_are_escaped_whatever_their_type(value: Any) -> None:
    assert not re.search("[\x00-\x1f\x7f-\x9f\u202e]", value_text(value))


@pytest.mark.parametrize("key", ["cart:7", "b64:x", "text:b64:x", "ü", b"\xff\x00", "a\tb", b"abc"])
def test_keys_round_trip_through_command_line_arguments(key: str | bytes) -> None:
    back = parse_key(key_arg(key))
    assert (back.encode() if isinstance(back, str) else back) == (
        key.encode() if isinstance(key, str) else key
    )


@pytest.mark.parametrize("word", ["cart:7", "a b", "it's", "a\tb", "x\x1b[2J'y\\", "", "$HOME"])
def test_quoted_word_round_trips_through_the_shell(word: str) -> None:
    shown = shell_word(word)
    assert not re.search("[\x00-\x1f]", shown)
    ran = subprocess.run(
        ["bash", "-c", f"printf %s {shown}"], capture_output=True, check=True, timeout=10
    )
    assert ran.stdout.decode() == word


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (b"\xff", {"b64": "/w=="}),
        ({1: (2, b"x")}, {"1": [2, {"b64": "eA=="}]}),
        ({"b", "a"}, ["a", "b"]),
        (float("nan"), "nan"),
        (1 << 70, 1 << 70),
        (None, None),
    ],
)
def test_values_in_json(value: Any, expected: Any) -> None:
    assert json.loads(json.dumps(value_json(value))) == expected


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        *((0.3501, "350 ms"), (-1, "0 ms"), (4.21, "4.2 s"), (59.9, "59 s"), (200, "3m 20s")),
        *((7_260, "2h 1m"), (532_800, "6d 4h")),
    ],
)
def test_time_span_formatting(seconds: float, text: str) -> None:
    assert duration_text(seconds) == text


@pytest.mark.parametrize(
    ("count", "text"),
    [(512, "512 B"), (1434, "1.4 KiB"), (96_468_992, "92 MiB"), (1 << 50, "1024 TiB")],
)
def test_byte_size_formatting(count: int, text: str) -> None:
    assert size_text(count) == text


@pytest.mark.parametrize(("text", "seconds"), [("2", 2), ("500ms", 0.5), (".5s", 0.5), ("1m", 60)])
def test_duration_parsing(text: str, seconds: float) -> None:
    assert DURATION.convert(text, None, None) == seconds


def test_long_words_and_lines_are_wrapped_on_a_terminal_only(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class Terminal(io.StringIO):
        def isatty(self) -> bool:
            return True

    monkeypatch.setenv("COLUMNS", "30")
    text = "one line that is longer than a terminal\n  and one indented that is longer"
    assert max(map(len, show.wrapped(text, Terminal()).splitlines())) <= 30
    assert show.wrapped(text, io.StringIO()) == text


def test_values_are_parsed_by_kind() -> None:
    assert parse_value(b"tea", "text") == "tea"
    assert parse_value(b'["tea"]', "json") == ["tea"]
    assert parse_value(b"\xff", "bytes") == b"\xff"
    with pytest.raises(click.UsageError, match="--as bytes"):
        parse_value(b"\xff", "text")


def test_progress_prints_lines_to_a_pipe_unless_silent(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dynamo.cli.common.progress.LINE_EVERY_S", 0.0)
    with progress(10, "loading") as bar:
        bar.advance(4)
    assert "loading: 4 of 10 (" in capsys.readouterr().err
    with progress(10, "loading", silent=True) as bar:
        bar.advance(4)
    assert capsys.readouterr().err == ""


def test_the_progress_of_a_task_follows_its_total(capsys, monkeypatch):
    def await_task(connection, name, timeout, show_report):
        for done, total in (5, 992), (1_000, 1_024):
            show_report(
                {"task": name, "state": "running", "arcs_done": done, "arcs": total, "waiting": []}
            )

    monkeypatch.setattr("dynamo.cli.common.progress.LINE_EVERY_S", 0.0)
    monkeypatch.setattr(tasks, "await_task", await_task)
    tasks._await_with_progress(Mock(progress=progress), "c1")
    assert "c1: partitions in place: 1,000 of 1,024 (" in capsys.readouterr().err


def test_command_decorator_passes_the_shell_and_appends_common_options(
    capsys: pytest.CaptureFixture[str],
) -> None:
    @command(examples="dynamo x")
    @click.option("--mine", default="m")
    @click.argument("thing")
    def x(shell: Any, thing: str, mine: str) -> int:
        shell.emit([thing, mine, shell.json, shell.url, shell.timeout])
        return 4

    argv = ["t", "--json", "--url", NOBODY, "--timeout", "500ms"]
    assert x.main(argv, standalone_mode=False) == 4
    assert json.loads(capsys.readouterr().out) == ["t", "m", True, NOBODY, 0.5]
    names = [parameter.name for parameter in x.params]
    assert names == ["mine", "thing", "as_json", "url", "timeout"]


# --- explain, on canned responses ---------------------------------------------------------------

NOW_MS = 1_700_000_000_000
A, B, C = "aa" * 12, "bb" * 12, "cc" * 12


def value(n: int, put: str, **more: Any) -> dict[str, Any]:
    fields = {"n": n, "put_id": put, "stamp_ms": NOW_MS - 1000 + n, "expires_ms": 0}
    fields |= {"written_ms": 0}
    fields |= {"tombstone": False, "bytes": 2, "payload": b64encode(b"\x01\x01").decode()}
    return fields | more


def entry(actor: str, n: int, *values: dict[str, Any], here: bool = False) -> dict[str, Any]:
    return {"actor": actor, "n": n, "minted_here": here, "values": list(values)}


def obj(*entries: dict[str, Any]) -> dict[str, Any]:
    return {"digest": f"{len(entries):016x}", "entries": list(entries)}


def key_reply(name: str, row: Any = None, hint: Any = None, **more: Any) -> dict[str, Any]:
    fields = {"node": name, "arc": 3, "ver": 1, "phase": 0, "owners": ["n1", "n2", "n3"]}
    fields |= {"fallbacks": ["n4", "n5"], "owner": name in fields["owners"], "synced": True}
    fields |= {"deleted": None, "bucket": default_properties(b"default"), "equal_ms": {}}
    return fields | {"corrupt": False, "row": row, "hint": hint} | more


def view(*answers: dict[str, Any], **states: str) -> key_view.KeyView:
    everyone = {f"n{i}": states.get(f"n{i}", "up") for i in range(1, 6)}
    peers = dict.fromkeys(everyone, everyone)
    return key_view.view_of({a["node"]: a for a in answers}, everyone, peers, NOW_MS)


def hint(hint_target: str, row: Any) -> dict[str, Any]:
    return {"homes": [hint_target], "since_wall_ms": NOW_MS - 5000, "obj": row}


def test_explain_orders_an_expiry_change_by_the_time_of_its_payload() -> None:
    touched = value(1, "touch", stamp_ms=NOW_MS, written_ms=NOW_MS - 5000)
    seen = view(key_reply("n1", obj(entry(A, 1, touched), entry(B, 1, value(1, "put")))))
    assert [(x.number, x.put_id) for x in seen.values] == [(1, "put"), (2, "touch")]


def test_explain_reports_identical_replicas_as_agreeing() -> None:
    row = obj(entry(A, 1, value(1, "p1")))
    seen = view(*(key_reply(name, row) for name in ("n1", "n2", "n3")))
    assert key_view.headline(seen) == "1 value; all 3 replicas agree"
    assert key_view.reason(seen) == ""


def test_explain_shows_the_expiry_of_a_value_with_a_ttl(
    monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    from dynamo.cli.values.explain import _values

    monkeypatch.setattr("time.time", lambda: NOW_MS / 1000)
    for ends_ms, shown in ((NOW_MS + 90_000, "in 1m 30s"), (NOW_MS - 5_000, "5.0 s ago")):
        brief = value(1, "p1") | {"expires_ms": ends_ms}
        show.draw(_values(view(key_reply("n1", obj(entry(A, 1, brief))))))
        head, line = capsys.readouterr().out.splitlines()
        assert head.endswith("EXPIRES")
        assert line.endswith(shown)
    show.draw(_values(view(key_reply("n1", obj(entry(A, 1, value(1, "p1")))))))
    assert "EXPIRES" not in capsys.readouterr().out


def test_replica_sync_age_is_that_of_the_least_recently_synced_pair() -> None:
    ages_ms = {
        "n1": {"n2": 400, "n3": 9_000},
        "n2": {"n1": 7_000},
        "n3": {"n1": 3_000, "n2": 5_000},
    }
    seen = view(*(key_reply(name, equal_ms=ages) for name, ages in ages_ms.items()))
    assert seen.equal_ms == 5_000  # n2 and n3; n1 and n3 have synced more recently
    assert view(key_reply("n1", equal_ms=ages_ms["n1"])).equal_ms is None  # nothing known of n2, n3


def test_explain_reports_a_replica_that_lacks_a_touch() -> None:
    touched = value(1, "p1", stamp_ms=NOW_MS, expires_ms=NOW_MS + 9_000)
    touch_actor = (ACTOR_PREFIX + bytes(6)).hex()
    old, new = obj(entry(A, 1, value(1, "p1"))), obj(entry(touch_actor, 7), entry(A, 1, touched))
    seen = view(key_reply("n1", new), key_reply("n2", new), key_reply("n3", old))
    assert key_view.headline(seen) == "1 value; n3 has not received the latest expiry"
    assert (seen.values[0].expires_ms, seen.versions[0].clock) == (NOW_MS + 9_000, {A: 1})


def test_explain_reports_a_stale_replica_and_its_hint() -> None:
    old, new = obj(entry(A, 1, value(1, "p1"))), obj(entry(A, 2, value(2, "p2")))
    seen = view(key_reply("n1", new), key_reply("n2", old), key_reply("n3", new))
    assert key_view.headline(seen) == "1 value; n2 has not received the newest value"
    assert seen.versions[1].superseded == 1
    kept = key_reply("n4", hint=hint("n2", new))
    seen = view(key_reply("n1", new), key_reply("n2", old), key_reply("n3", new), kept)
    assert key_view.headline(seen).endswith("newest value; n4 holds a hint for it")
    assert seen.versions[3].role == "for n2"


def test_explain_reports_unresponsive_replicas() -> None:
    row = obj(entry(A, 1, value(1, "p1")))
    seen = view(key_reply("n1", row), key_reply("n3", row), n2="down")
    assert key_view.headline(seen) == "1 value; n2 did not respond"
    seen = view(key_reply("n1", row), n2="down", n3="down")
    assert key_view.headline(seen) == "1 value; n2 and n3 did not respond"


def test_explain_reports_divergent_values_after_a_network_partition() -> None:
    left = obj(entry(A, 1, value(1, "p1"), here=True))
    right = obj(entry(B, 1, value(1, "p2", stamp_ms=NOW_MS), here=True))
    seen = view(key_reply("n1", left), key_reply("n2", right), key_reply("n3", right))
    assert key_view.headline(seen) == (
        "2 concurrent values; n1 has not received value 1; n2 and n3 have not received value 2"
    )
    # In the order that `siblings` uses: newest first.
    assert [v.put_id for v in seen.siblings] == ["p2", "p1"]


def test_sibling_explanation_names_coordinators_dots_and_times() -> None:
    both = obj(entry(A, 5, value(5, "p1"), here=True), entry(B, 2, value(2, "p2")))
    other = obj(entry(A, 5, value(5, "p1")), entry(B, 2, value(2, "p2"), here=True))
    seen = view(key_reply("n1", both), key_reply("n2", other), key_reply("n3", both | {"x": 1}))
    reason = key_view.reason(seen)
    assert "Why 2 values?" in reason
    assert "coordinated by n2 as n2:2 at" in reason
    assert "neither writer had seen the other" in reason


def test_explain_shows_only_the_winner_in_a_last_write_wins_bucket() -> None:
    bucket = {"bucket": "61", "conflicts": "newest", "type": None, "r": 1, "w": None, "ttl_ms": 500}
    old, new = entry(A, 1, value(1, "p1")), entry(B, 2, value(2, "p2"))
    seen = view(*(key_reply(name, obj(old, new), bucket=bucket) for name in ("n1", "n2", "n3")))
    assert key_view.headline(seen).startswith("2 concurrent writes; the last one wins; all")
    assert [v.put_id for v in seen.shown] == ["p2"]
    assert "the next write replaces them all" in key_view.reason(seen)
    gone = entry(B, 2, value(2, "p2", tombstone=True))
    seen = view(key_reply("n1", obj(old, gone), bucket=bucket))
    assert "the last one, a delete, wins" in key_view.headline(seen)
    assert seen.shown == []
    assert describe_properties(bucket) == "conflicts newest, r 1, ttl 500ms"


def test_explain_shows_every_crdt_state_in_a_last_write_wins_bucket() -> None:
    bucket = {"bucket": "61", "conflicts": "newest", "type": None, "r": None, "w": None}
    state = {"payload": b64encode(CRDT_TAG).decode(), "bytes": 1}
    row = obj(entry(A, 1, value(1, "p1") | state), entry(B, 2, value(2, "p2") | state))
    assert [x.put_id for x in view(key_reply("n1", row, bucket=bucket)).shown] == ["p2", "p1"]


def test_explain_labels_a_fallback_coordinator() -> None:
    stood_in = obj(entry(C, 1, value(1, "p3"), here=True))
    row = obj(entry(A, 1, value(1, "p1"), here=True))
    seen = view(
        key_reply("n1", row), key_reply("n4", hint=hint("n2", stood_in)), n2="down", n3="down"
    )
    assert "n4 (fallback) as n4:1" in key_view.reason(seen)


def test_explain_recognizes_siblings_from_a_single_coordinator() -> None:
    row = obj(entry(A, 2, value(2, "p2"), value(1, "p1"), here=True))
    seen = view(*(key_reply(name, row) for name in ("n1", "n2", "n3")))
    assert "One node coordinated all" in key_view.reason(seen)


def test_unknown_actor_is_attributed_to_the_only_unresponsive_node() -> None:
    row = obj(entry(B, 4, value(4, "p1")))
    answers = [key_reply(name, row) for name in ("n1", "n3", "n4", "n5")]
    seen = view(*answers, n2="down")
    assert key_view.dot_text(seen, (B, 4)) == "n2:4"
    seen = view(*answers[:2], n2="down")
    assert key_view.dot_text(seen, (B, 4)) == "?bbbb:4"


def test_unknown_actor_may_be_a_departed_node_once_the_ring_has_changed() -> None:
    row = obj(entry(B, 4, value(4, "p1")))
    replies = {name: key_reply(name, row) for name in ("n1", "n3", "n4", "n5")}
    seen = key_view.view_of(replies, {"n2": "down"}, {}, NOW_MS, ring_has_changed=True)
    assert key_view.dot_text(seen, (B, 4)) == "?bbbb:4"
    assert "a node that has left the ring" in notes(seen, [])[0]
    assert notes(view(key_reply("n1", obj(entry(B, 4, value(4, "p1"), here=True)))), []) == []


@pytest.mark.parametrize(("tag", "command"), [(CRDT_TAG, "get"), (b"\x01", "resolve")])
def test_explain_suggests_resolving_siblings_unless_they_merge(tag: bytes, command: str) -> None:
    payload = b64encode(tag + b"x").decode()
    row = obj(
        entry(A, 1, value(1, "p1", payload=payload)), entry(B, 1, value(1, "p2", payload=payload))
    )
    seen = view(*(key_reply(name, row) for name in ("n1", "n2", "n3")))
    assert next_step(seen, "k").startswith(f"dynamo {command} k")
    assert ("no action is needed" in key_view.reason(seen)) == (command == "get")


def test_put_with_two_dots_is_one_value_superseded_with_its_first_dot() -> None:
    twice = obj(entry(A, 1, value(1, "p1")), entry(B, 1, value(1, "p1")))
    seen = view(*(key_reply(name, twice) for name in ("n1", "n2", "n3")))
    assert key_view.headline(seen) == "1 value; all 3 replicas agree"
    assert seen.values[0].dots == [(A, 1), (B, 1)]
    # The second dot is still listed somewhere; the first was superseded.
    after = obj(entry(A, 2, value(2, "p2")))
    seen = view(key_reply("n1", after), key_reply("n2", twice), key_reply("n3", after))
    assert [v.put_id for v in seen.values] == ["p2"]


def test_explain_distinguishes_deleted_expired_and_never_written() -> None:
    dead = obj(entry(A, 2, value(2, "p2", tombstone=True)))
    three = ("n1", "n2", "n3")
    seen = view(*(key_reply(name, dead) for name in three))
    assert key_view.headline(seen) == "deleted; all 3 replicas agree"
    assert seen.siblings == []
    old = obj(entry(A, 2, value(2, "p2", expires_ms=NOW_MS - 1)))
    assert key_view.headline(view(*(key_reply(name, old) for name in three))).startswith("expired;")
    assert key_view.headline(view(*(key_reply(name) for name in three))).startswith(
        "no value (deleted, expired or never written);"
    )
    assert key_view.headline(view(key_reply("n4"))).startswith("no replica responded")


def test_explain_reports_a_corrupt_record_and_a_hint_held_by_a_replica() -> None:
    row = obj(entry(A, 1, value(1, "p1")))
    seen = view(key_reply("n1", row), key_reply("n2", corrupt=True), key_reply("n3", row))
    assert "n2 has quarantined a corrupt record" in key_view.headline(seen)
    owed = key_reply("n1", row, hint=hint("n2", None))
    seen = view(owed, key_reply("n3", row), n2="down")
    assert seen.hints[0].own
    assert key_view.headline(seen) == "1 value; n2 did not respond; n1 holds a hint for it"


# --- the health verdict, on canned responses ----------------------------------------------------


def survey_of(down: Collection[str] = (), **more: dict[str, Any]) -> Survey:
    names = [f"n{i}" for i in range(1, 6)]
    members = [Member(name, "127.0.0.1", 7000 + at, 7100 + at) for at, name in enumerate(names)]
    table = OwnershipTable(members, 3, 64)
    nodes = {m.name: Address(m.host, m.client_port) for m in members}
    ring = Topology(
        "c", 1, 3, 64, 0, 0, nodes, [table.owners(partition) for partition in range(64)]
    )
    answers = {
        name: node_status(
            name, peers={o: "down" if o in down else "up" for o in names if o != name}
        )
        | more.get(name, {})
        for name in names
        if name not in down
    }
    return Survey(ring, answers)


@pytest.mark.invariant("I31")
@pytest.mark.parametrize(
    ("survey", "level", "expected"),
    [
        (survey_of(), "healthy", "all 5 nodes are up"),
        (survey_of({"n4"}), "degraded", "n4 is down; all keys are readable and writable"),
        (survey_of({"n4", "n5"}), "critical", "fewer than R=2 replicas left"),
        (survey_of({"n2", "n3", "n4", "n5"}), "critical", "no key can be written"),
        (survey_of(n1={"hints": {"n2": 3}}), "recovering", "while the ring recovers"),
        (survey_of(n1={"ready": False}), "recovering", "while the ring recovers"),
    ],
)
def test_health_verdict(survey: Survey, level: str, expected: str) -> None:
    health = verdict(CheckInput(survey, Membership({}, {}, [])))
    assert health.level == level
    assert expected in health.sentence


def test_network_partition_is_distinguished_from_a_newly_started_node() -> None:
    cut = {"n1": {"n3": "down", "n4": "down", "n5": "down", "n2": "up"}}
    cut["n2"] = cut["n1"] | {"n1": "up"}
    other = {"n1": "down", "n2": "down", "n3": "up", "n4": "up", "n5": "up"}
    peers = {name: {"peers": cut.get(name, other)} for name in ("n1", "n2", "n3", "n4", "n5")}
    split = survey_of(**peers)
    assert split.sides() == [["n1", "n2"], ["n3", "n4", "n5"]]
    assert "n1 n2 | n3 n4 n5" in verdict(CheckInput(split, Membership({}, {}, []))).sentence
    started = {name: {"peers": dict.fromkeys(peers, "up") | {"n4": "down"}} for name in peers}
    started["n4"] = {"peers": dict.fromkeys(peers, "up")}
    assert len(survey_of(**started).sides()) == 1


@pytest.mark.invariant("I30")
def test_stopping_a_node_is_refused_if_it_would_break_the_write_quorum() -> None:
    from dynamo.admin.drain import check_safe_to_stop

    check_safe_to_stop(survey_of(), "n1")
    with pytest.raises(Refused, match=r"W=2 live replicas, because n4"):
        check_safe_to_stop(survey_of({"n4"}), "n1")


def test_key_placement_matches_the_ring_table() -> None:
    from dynamo.admin.placement import key_placement

    topology = survey_of().ring
    members = [Member(name, *address, 1) for name, address in topology.nodes.items()]
    table = OwnershipTable(members, 3, 64)
    for number in range(200):
        full = full_key(b"default", b"key:%d" % number)
        where = key_placement(topology, full)
        assert where["owners"] == list(table.owners(where["partition"]))
        assert where["fallbacks"] == table.fallbacks(where["partition"], lambda name: True)


def test_non_ascii_output_is_escaped_on_an_ascii_terminal() -> None:
    ran = subprocess.run(
        [sys.executable, "-m", "dynamo", "get", "ü", "--url", "dynamo://ü:x"],
        env=os.environ | {"PYTHONIOENCODING": "ascii"},
        capture_output=True,
        text=True,
        timeout=30,
    )
    assert ran.returncode == exits.USAGE
    assert "Traceback" not in ran.stderr
    assert "\\xfc:x" in ran.stderr


# --- import cost ----------------------------------------------------------------------------------


def test_starting_a_node_imports_neither_rich_nor_the_client() -> None:
    program = (
        "import sys; from dynamo.cli.main import main; "
        "code = main(['node', 'start', '--exit-with-stdin', '-c', '/nonexistent/x.toml']); "
        "print(code, sorted(m for m in sys.modules if m.startswith(('rich', 'asyncio', "
        "'dynamo.client.api', 'dynamo.client.calls', 'dynamo.client.drivers', "
        "'dynamo.client.protocol', 'dynamo.cli.common.e', 'dynamo.cli.values', "
        "'dynamo.embedded.ring'))))"
    )
    ran = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=30
    )
    assert (
        ran.stdout.strip() == "2 ['dynamo.cli.common.empty_arguments', 'dynamo.cli.common.exits']"
    )
    assert "no configuration file" in ran.stderr


def test_status_imports_neither_the_client_nor_the_code_of_a_node() -> None:
    program = (
        "import sys, dynamo.cli.monitor.status; "
        "print(sorted(m for m in sys.modules if m.startswith(('asyncio', 'dynamo.client.api', "
        "'dynamo.client.calls', 'dynamo.client.drivers', 'dynamo.core.coordinator', "
        "'dynamo.core.rows', 'dynamo.core.cluster.cluster_state'))))"
    )
    ran = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=30
    )
    assert ran.stdout.strip() == "[]"


def test_importing_dynamo_imports_neither_click_nor_rich() -> None:
    program = "import sys, dynamo; print([m for m in ('click', 'rich') if m in sys.modules])"
    ran = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=30
    )
    assert ran.stdout.strip() == "[]"
