"""Errors and logs contain neither session ids nor private keys."""

import json
import logging
import pickle
import traceback

import pytest

import dynamo
from dynamo.integrations.sessions import WebSession, new_id
from dynamo.sim import Ring

pytestmark = pytest.mark.thorough

PRIVATE_KEY = "JTKVSB%%)wK0E.X)V>+}o?pNmC{O&4W4b!Ni{Lh6"


def everything_in(error):
    return repr([traceback.format_exception(error), error.args, vars(error), pickle.dumps(error)])


@pytest.mark.parametrize("call", ["load", "save", "rotate", "revoke", "create"])
@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_a_failed_session_call_shows_only_the_start_of_the_id(caplog, call, fault):
    caplog.set_level(logging.DEBUG)
    key = new_id()
    with Ring(nodes=3, partitions=4) as ring:
        session = WebSession(ring.client().bucket("sessions"), None, json, lambda _: 60)
        session.run(session.create({"user": "ada"}, key))
        for name in ("n2", "n3"):
            getattr(ring, fault)(name)
        arguments = {"load": (), "revoke": (), "create": ({}, key)}.get(call, ({"user": "bob"},))
        with pytest.raises(dynamo.OperationError) as caught:
            session.run(getattr(session, call)(*arguments))
    assert caught.value.key == f"{key[:6]}..."
    assert caught.value.maybe_applied == ("may have been applied" in str(caught.value))
    assert key[6:16] not in everything_in(caught.value) + caplog.text


@pytest.mark.parametrize("text", [PRIVATE_KEY, json.dumps({"name": "a", "secret": PRIVATE_KEY})])
def test_a_private_key_in_place_of_its_path_is_not_shown(text):
    with pytest.raises(dynamo.ConfigurationError) as caught:
        dynamo.connect("dynamo://127.0.0.1:1", key=text)
    assert PRIVATE_KEY[8:20] not in everything_in(caught.value)
