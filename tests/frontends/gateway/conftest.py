"""One ring and one gateway for all tests of this package. Each test has its own bucket.

The ring has no authentication, so its gateways need no token.

A thorough run repeats each test that uses `url` through nginx, with the shipped configuration.
"""

from itertools import count

import pytest

import dynamo
from tests.support.servers import nginx
from tests.support.servers.gateway import Api, gateway_for, running

_numbers = count()


@pytest.fixture(scope="package")
def ring():
    with dynamo.local(nodes=3, durability="memory", auth=False) as started:
        yield started


@pytest.fixture(scope="package")
def gateway(ring):
    return gateway_for(ring.url, w="all")


@pytest.fixture(scope="package")
def direct_url(gateway):
    with running(gateway) as base:
        yield base


@pytest.fixture(scope="package")
def nginx_url(direct_url):
    with nginx.proxy(direct_url) as base:
        yield base


@pytest.fixture(params=["direct", pytest.param("nginx", marks=pytest.mark.thorough)])
def url(request):
    return request.getfixturevalue(f"{request.param}_url")


@pytest.fixture
def kv(ring):
    with ring.client(timeout=10, w="all") as client:
        yield client.bucket(f"test/{next(_numbers)}")


@pytest.fixture
def api(url, kv):
    return Api(url, kv.name)
