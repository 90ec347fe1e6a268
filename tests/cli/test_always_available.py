"""`--always-available`, on one running node of three."""

import pytest

import dynamo
from dynamo.cli.common import exits
from dynamo.cli.main import main
from tests.support.commands import run_json, run_text
from tests.support.rings.processes.lone_node import kill_all_but

pytestmark = [pytest.mark.net, pytest.mark.thorough]

FLAG = "--always-available"


@pytest.fixture(scope="module")
def lone(tmp_path_factory):
    """The ring, and an export from before two of its nodes were killed."""
    saved = str(tmp_path_factory.mktemp("export") / "saved.jsonl")
    with dynamo.local(nodes=3, partitions=4) as ring:
        with ring.client(timeout=10, w="all") as kv:
            kv["cart"] = "tea"
            assert main(["export", saved, "--url", ring.url]) == exits.OK
            kv["cart"] = "jam"
        ring.wait_converged()
        kill_all_but(ring, "n1")
        yield ring, saved


@pytest.fixture(autouse=True)
def url(lone, monkeypatch):
    url = lone[0].url + "?timeout=5s"
    monkeypatch.setenv("DYNAMO_URL", url)
    return url


@pytest.mark.parametrize(
    "command", ["get cart", "siblings cart", "ttl cart", "put new 1", "delete new"]
)
def test_a_command_suggests_the_flag_and_then_reports_a_degraded_result(command, url, capsys):
    words = command.split()
    assert FLAG in run_text(capsys, *words, code=exits.FAILED)[1]
    out, err = run_text(capsys, *words, FLAG)
    assert "degraded" in err
    assert "degraded" not in out
    assert run_json(capsys, *words, FLAG)["degraded"] is True
    assert run_json(capsys, *words, "--url", url + "&always_available=true")["degraded"] is True


def test_the_flag_overrides_the_environment(url, monkeypatch, capsys):
    monkeypatch.setenv("DYNAMO_URL", url + "&always_available=true")
    assert run_json(capsys, "get", "cart")["degraded"] is True
    run_text(capsys, "get", "cart", "--no-always-available", code=exits.FAILED)


def test_a_result_with_its_quorum_is_not_degraded(capsys):
    assert run_json(capsys, "get", "cart", "--r", "1", FLAG)["degraded"] is False
    assert run_json(capsys, "put", "new", "1", "--w", "1", FLAG)["degraded"] is False


@pytest.mark.parametrize("command", ["get", "ttl"])
def test_a_missing_key_is_reported_as_degraded(command, capsys):
    assert "degraded" in run_text(capsys, command, "missing", FLAG, code=exits.ABSENT)[1]


@pytest.mark.parametrize("choice", [["--pick", "1"], ["--value", "merged"]])
def test_siblings_can_be_resolved(lone, choice, capsys):
    key = choice[1]
    with lone[0].client(timeout=10, w=1) as kv:
        for value in ("a", "b"):
            kv.put(key, value, context=dynamo.Context(b""))
    assert FLAG in run_text(capsys, "get", key, FLAG, code=exits.CONFLICT)[1]
    assert run_json(capsys, "resolve", key, *choice, FLAG)["degraded"] is True
    assert len(run_json(capsys, "get", key, FLAG)["siblings"]) == 1


@pytest.mark.parametrize(
    "command",
    [
        "get cart --r 2",
        "put cart 1 --w 2",
        "put cart 1 --durable",
        "put cart 1 --if-match 00",
        "add other 1",
        "touch cart --ttl 1h",
        "watch cart --retry-for 100ms",
        "scan",
        "range g",
        "export",
        "import SAVED",
        "rollback SAVED --yes",
        "bucket clear default --yes",
    ],
)
@pytest.mark.parametrize("query", ["", "&always_available=true"])
def test_other_commands_neither_degrade_nor_suggest_it(
    lone, url, command, query, capsys, monkeypatch
):
    for limit in ("exporting.STALL_S", "importing.RETRY_S", "rollback.RETRY_S"):
        monkeypatch.setattr(f"dynamo.operations.bulk.{limit}", 0.0)
    words = command.replace("SAVED", lone[1]).split()
    code = main([*words, "--url", url + query, "--timeout", "500ms"])
    assert code not in (exits.OK, exits.USAGE)
    err = capsys.readouterr().err
    assert FLAG not in err
    assert "always_available=True" not in err
    entry = run_json(capsys, "get", "cart", FLAG)
    assert (entry["siblings"], entry["expires_at"]) == (["jam"], None)
