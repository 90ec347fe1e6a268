"""A delete after a read can raise ConflictError, but a logout or a change of id must not."""

import subprocess
import sys

import pytest

from dynamo.sim import Ring
from tests.support import ROOT
from tests.support.web_sessions import ADA, Request


@pytest.mark.parametrize("end", [Request.logout, Request.rotate])
def test_an_id_ends_although_another_client_has_saved_it(end):
    with Ring(nodes=3, partitions=4) as ring:
        mine, other = ring.client(), ring.client()
        key = Request(mine).save(**ADA)
        request = Request(mine, key)
        Request(other, key).save(cart="tea")
        end(request)
        assert Request(other, key) == {}
        kept = ADA | {"cart": "tea"} if end is Request.rotate else {}
        assert Request(other, request.stored.key) == kept


def test_django():
    subprocess.run([sys.executable, "-W", "error", "-m", __name__], cwd=ROOT, check=True)


def check_django(engine, end, mine, other):
    def using(kv):
        cache = {"BACKEND": "dynamo.integrations.django.cache.DynamoCache", "LOCATION": kv}
        return override_settings(DYNAMO_URL=kv, CACHES={"default": cache})

    with using(mine):
        first = engine.SessionStore()
        first.update(ADA)
        first.save()
        key = first.session_key
        session = engine.SessionStore(key)
        assert session["user"] == "ada"
    with using(other):
        concurrent = engine.SessionStore(key)
        concurrent["cart"] = "tea"
        concurrent.save()
    with using(mine):
        getattr(session, end)()
        assert engine.SessionStore(key).load() == {}


if __name__ == "__main__":
    from django.conf import settings
    from django.contrib.sessions.backends import cache
    from django.test import override_settings

    from dynamo.integrations.django import sessions

    settings.configure(SECRET_KEY="test")
    with Ring(nodes=3, partitions=4) as ring:
        for engine in sessions, cache:
            for end in "flush", "cycle_key":
                check_django(engine, end, ring.client(), ring.client())
