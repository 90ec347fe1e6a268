"""node-redis, ioredis, connect-redis and Keyv. The checks are in `programs/clients.mjs`."""

import pytest

from tests.frontends.gateway.redis.libraries.applications import node, run

pytestmark = [pytest.mark.slow, pytest.mark.net]


@pytest.mark.parametrize("check", ["nodeRedis", "ioredis", "connectRedis", "keyv", "keyvBatches"])
def test_each_call_of_a_library_works_or_reports_an_error(check, port, tmp_path):
    run(*node("clients.mjs", tmp_path, port), check, f"redis://127.0.0.1:{port}")


def test_no_library_repeats_a_write_with_an_unknown_outcome(proxy, tmp_path):
    proxy.errors = {"INCR": "MAYBEAPPLIED", "SET": "MAYBEAPPLIED"}
    url = f"redis://127.0.0.1:{proxy.port}"
    run(*node("clients.mjs", tmp_path, proxy.port), "unknownOutcome", url)
    assert proxy.failures == {"INCR": 2, "SET": 2}


def test_the_clients_use_tls_and_a_token(secure, tmp_path):
    url = f"rediss://:{secure.token}@127.0.0.1:{secure.port}"
    run(*node("clients.mjs", tmp_path, secure.port), "tls", url, secure.certificate)
