"""A key or bound whose type differs from that of a group's keys causes a warning."""

from datetime import UTC, datetime

import pytest

import dynamo
from dynamo.cli.common import exits
from tests.support.commands import run_json, run_text
from tests.support.servers.gateway import Api, gateway_for, running

pytestmark = [pytest.mark.net, pytest.mark.thorough]


@pytest.fixture(scope="module")
def ring():
    with dynamo.local(nodes=1, durability="memory") as ring, ring.client(timeout=10) as kv:
        groups = {"ints": range(10), "times": [datetime(2026, 12, 1, tzinfo=UTC)], "texts": "35"}
        for name, keys in (groups | {"mixed": [3, "total"]}).items():
            kv.bucket("b").group(name).put_many(dict.fromkeys(keys, 0)).check()
        yield ring


@pytest.fixture(autouse=True)
def url(ring, monkeypatch):
    monkeypatch.setenv("DYNAMO_URL", f"{ring.url}?timeout=10s")


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        ("ints --start 3 --stop 6", "int:17"),
        ("ints --stop 6", "int:17"),
        ("ints --after -3", "int:17"),
        ("ints --prefix int:3", "int:17"),
        ("mixed --start 3", "int:17"),
        ("times --prefix 2026-12", "time:2026"),
        ("times --start int:3", "time:2026"),
        ("texts --stop int:4", "without int:"),
        ("ints --start int:3", None),
        ("ints --stop text:3", None),
        ("mixed --start t", None),
        ("texts --start 4", None),
        ("empty --start 3", None),
    ],
)
def test_range_warns_of_a_bound_of_another_type(capsys, arguments, advice):
    command = "range", "-b", "b", *arguments.split()
    assert (advice or "") in (message := run_text(capsys, *command)[1])
    assert ("Warning" in message) == ("warning" in run_json(capsys, *command)) == bool(advice)


@pytest.mark.parametrize(
    ("command", "code"),
    [
        *((f"{name} 3 -b b", exits.ABSENT) for name in ("get", "siblings", "ttl", "explain")),
        ("touch 3 --persist -b b", exits.ABSENT),
        ("delete 3 -b b", exits.OK),
        ("watch 3 --count 1 -b b", exits.OK),
        ("scan 3 -b b", exits.OK),
        ("bucket clear b --prefix 3 --yes", exits.OK),
    ],
)
def test_other_commands_warn_of_text_that_resembles_an_integer(capsys, command, code):
    assert "int:17" in run_text(capsys, *command.split(), "-g", "ints", code=code)[1]
    assert "int:17" not in run_text(capsys, *command.split(), "-g", "empty", code=code)[1]


def test_the_gateway_warns_of_a_text_bound_among_other_keys(ring):
    with running(gateway_for(ring.url)) as url:

        def warning(group, query):
            return Api(url, "b").get(f"/groups/{group}/keys?{query}").json().get("warning")

        assert "key_type=integer" in warning("ints", "start=3&stop=6")
        assert "key_type=integer" in warning("mixed", "prefix=3&key_type=integer")
        assert "key_type=datetime" in warning("times", "stop=2026-12-02T00:00Z")
        assert warning("ints", "start=3&key_type=integer") is None
        assert warning("ints", "start=3&key_type=text") is None
        assert warning("texts", "start=3") is None
        assert "key_type" in Api(url, "b").get("/groups/ints/keys/3").json()["message"]
