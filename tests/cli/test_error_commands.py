"""Commands that the client and the nodes mention in errors, as the CLI prints them."""

import pytest

import dynamo
from dynamo.admin.connection import AdminConnection
from dynamo.cli.common import exits
from tests.support.commands import run_text

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize("key", ["k", "`dynamo status`", "it's `dynamo status`", b"'\"`dynamo x`"])
def test_commands_in_client_errors_keep_the_ring_and_keys_stay_intact(key, monkeypatch, capsys):
    def refuse(*_, **__):
        message = f"read of {key!r} failed: n4's ring is not set: run `dynamo cluster join n4`"
        raise dynamo.DynamoError(message, hint="See `dynamo keys list` or `dynamo node start`")

    monkeypatch.setattr(AdminConnection, "client", refuse)
    given = "dynamo://db1:7001?key=my%20admin.key"
    _, error = run_text(capsys, "get", "k", "--url", given, code=exits.FAILED)
    url = f"--url '{given}'"
    assert error == (
        f"dynamo: read of {key!r} failed: n4's ring is not set: run `dynamo cluster join n4 {url}`"
        f". See `dynamo keys list {url}` or `dynamo node start`\n"
    )
