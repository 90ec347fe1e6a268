"""Pytest fixtures, registered automatically when dynamo is installed. PYTEST_DONT_REWRITE

The asyncio fixtures are not coroutines, so that they work with any event loop plugin or none.

Pytest imports this module in every run, so it loads no client or node code until a test requests a
fixture.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any
from zlib import crc32

import pytest

if TYPE_CHECKING:
    from dynamo.client.api.aio import AsyncClient
    from dynamo.client.api.blocking import Client
    from dynamo.embedded.ring import LocalRing
    from dynamo.sim.harness.ring import Ring as SimRing
    from dynamo.testing.fake import FakeAsyncClient, FakeClient

# Duplicated from `dynamo.sim.harness.seeding`, because importing that would load the client's
# errors.
VARIABLE = "DYNAMO_SEED"
_RING = pytest.StashKey[Any]()
_BUCKETS = pytest.StashKey[int]()
BUCKET_CHARS = 60


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("dynamo")
    group.addoption(
        "--dynamo-seed",
        metavar="N",
        type=int,
        help="use only this seed in dynamo_sim and dynamo.sim.seeds(), to reproduce a failure",
    )


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers", "dynamo_sim(nodes=3, faults='mild', ...): configure the dynamo_sim fixture"
    )
    seed = config.getoption("--dynamo-seed")
    if seed is not None:
        before = os.environ.get(VARIABLE)
        os.environ[VARIABLE] = str(seed)  # also for pytest-xdist workers
        config.add_cleanup(lambda: _put_back(before))


def _put_back(before: str | None) -> None:
    if before is None:
        os.environ.pop(VARIABLE, None)
    else:
        os.environ[VARIABLE] = before


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[Any]) -> None:
    """Attach the seed and the key's history to a failure before it is reported."""
    if call.excinfo is None or isinstance(call.excinfo.value, pytest.skip.Exception):
        return
    ring = item.stash.get(_RING, None)
    if ring is not None:
        ring.explain(call.excinfo.value)


@pytest.fixture
def dynamo_fake() -> FakeClient:
    """An in-memory client that can inject conflicts, timeouts and errors."""
    from dynamo.testing.fake import FakeClient

    return FakeClient()


@pytest.fixture
def dynamo_async_fake() -> FakeAsyncClient:
    """The asyncio version of `dynamo_fake`, with its own data."""
    from dynamo.testing.fake import FakeAsyncClient

    return FakeAsyncClient()


@pytest.fixture
def dynamo_seed(request: pytest.FixtureRequest) -> int:
    """The seed of `dynamo_sim`. It is fixed for each test unless --dynamo-seed overrides it.

    To run many: `@pytest.mark.parametrize("dynamo_seed", dynamo.sim.seeds(50))`.
    """
    from dynamo.sim.harness.seeding import chosen

    one = chosen()
    return crc32(request.node.nodeid.encode()) if one is None else one


@pytest.fixture
def dynamo_sim(request: pytest.FixtureRequest, dynamo_seed: int) -> Iterator[SimRing]:
    """A simulated three-node ring with mild faults. A failure shows its seed and a key's history.

    A marker passes other arguments to `Ring`: `@pytest.mark.dynamo_sim(nodes=5, faults="storm")`.
    """
    from dynamo.sim.harness.ring import Ring

    marker = request.node.get_closest_marker("dynamo_sim")
    options = {"faults": "mild", **(marker.kwargs if marker is not None else {})}
    with Ring(seed=dynamo_seed, **options) as ring:
        request.node.stash[_RING] = ring
        yield ring


@pytest.fixture(scope="session")
def dynamo_ring() -> Iterator[LocalRing]:
    """Three real in-memory nodes for the whole session. `dynamo_kv` undoes earlier faults."""
    from dynamo.embedded.ring import local

    with local(nodes=3, durability="memory") as ring:
        yield ring


@pytest.fixture
def dynamo_kv(request: pytest.FixtureRequest, dynamo_ring: LocalRing) -> Iterator[Client]:
    """A client with a bucket of its own. The test's changes to any bucket are undone afterwards."""
    from dynamo.testing.isolation import restoring

    stash = request.config.stash
    number = stash[_BUCKETS] = stash.get(_BUCKETS, 0) + 1
    name = request.node.name.encode("ascii", "replace").decode()[:BUCKET_CHARS]
    with restoring(dynamo_ring), dynamo_ring.client(bucket=f"{name}-{number}") as kv:
        yield kv


@pytest.fixture
def dynamo_async_kv(dynamo_ring: LocalRing, dynamo_kv: Client) -> Iterator[AsyncClient]:
    """An asyncio client for the bucket of `dynamo_kv`, with the same isolation."""
    kv = dynamo_ring.async_client(bucket=dynamo_kv.name)
    yield kv
    kv._driver.close()  # `aclose` needs a running loop, and the test's may already be closed
