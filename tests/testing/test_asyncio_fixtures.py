"""The asyncio fixtures work with each event loop plugin, and with none."""

from __future__ import annotations

import asyncio
import operator
from importlib.util import find_spec
from pathlib import Path

import pytest

import dynamo
import dynamo.sim
from dynamo.testing import FakeAsyncClient
from tests.support.docs.pages import DOCS, programs
from tests.testing.user_project import of_a_user

pytestmark = pytest.mark.thorough

TESTS = """
import asyncio, dynamo, gc, pytest

CLIENTS = []

@pytest.fixture
def anyio_backend():
    return "asyncio"

@FIXTURE
async def stocked(dynamo_async_kv):
    await dynamo_async_kv.put("tea", 1, timeout=10)
    yield dynamo_async_kv
    await dynamo_async_kv.delete("tea", timeout=10)

@MARK
async def test_fake(dynamo_async_fake):
    dynamo_async_fake.conflict("k", 1, 2)
    assert await dynamo_async_fake.get("k", merge=max) == 2

@MARK
@pytest.mark.parametrize("number", [1, 2])
async def test_nodes(stocked, dynamo_kv, number):
    CLIENTS.append(stocked)
    assert dynamo_kv.get("tea", timeout=10) == 1
    assert await stocked.bucket("orders").add("k", number, timeout=10)

def test_without_a_plugin(dynamo_async_kv):
    asyncio.run(dynamo_async_kv.put("k", 1, timeout=10))
    assert asyncio.run(dynamo_async_kv.get("k", timeout=10)) == 1

def test_clients_are_closed():
    with pytest.raises(dynamo.ClientClosed):
        asyncio.run(CLIENTS[0].get("k"))
    gc.collect()
"""
GUIDE = programs((DOCS / "developing/asyncio.md").read_text("utf-8"), slow=False)
EXAMPLES = "".join(block.text for block in GUIDE if "def test_" in block.text)
# The plugin's module, the decorators of tests and of fixtures, and options.
RUNNERS = {
    "strict": (
        "pytest_asyncio.plugin",
        "asyncio",
        "pytest_asyncio.fixture",
        ("-oasyncio_default_fixture_loop_scope=function",),
    ),
    "one loop": (
        "pytest_asyncio.plugin",
        "asyncio",
        "pytest.fixture",
        (
            "--asyncio-mode=auto",
            "-oasyncio_default_fixture_loop_scope=session",
            "-oasyncio_default_test_loop_scope=session",
        ),
    ),
    "anyio": ("anyio.pytest_plugin", "anyio", "pytest.fixture", ()),
}


@pytest.mark.heavy
@pytest.mark.net
@pytest.mark.parametrize("runner", RUNNERS)
def test_fixtures_and_the_guides_tests_pass_under_a_plugin(runner: str, tmp_path: Path) -> None:
    plugin, mark, fixture, options = RUNNERS[runner]
    if find_spec(plugin.split(".")[0]) is None:
        pytest.skip(f"needs {plugin}")
    text = f"import {plugin}\n{TESTS}{EXAMPLES}".replace("FIXTURE", fixture).replace(
        "MARK", "pytest.mark.asyncio"
    )
    output = of_a_user(
        tmp_path, text.replace("mark.asyncio", f"mark.{mark}"), "-p", plugin, *options
    )
    assert "\n7 passed in" in output, output


def test_the_fake_fixture_needs_no_plugin(dynamo_async_fake: FakeAsyncClient) -> None:
    dynamo_async_fake.fail("k", dynamo.Overloaded)
    with pytest.raises(dynamo.Overloaded):
        asyncio.run(dynamo_async_fake.get("k"))


def test_run_async_in_a_coroutine_asks_for_a_plain_test(dynamo_sim: dynamo.sim.Ring) -> None:
    async def answer(kv: dynamo.AsyncClient) -> int:
        return 42

    async def test() -> None:
        dynamo_sim.run_async(answer)

    with pytest.raises(RuntimeError, match="plain `def` test"):
        asyncio.run(test())
    assert dynamo_sim.run_async(answer) == [42]


@pytest.mark.parametrize(
    "use",
    [
        operator.getitem,
        operator.delitem,
        operator.contains,
        lambda kv, key: operator.setitem(kv, key, 1),
        lambda kv, key: key in kv.set("tags"),
    ],
)
def test_dict_syntax_on_an_asyncio_client_names_the_call_to_await(use) -> None:
    with pytest.raises(dynamo.WrongType, match="await") as caught:
        use(FakeAsyncClient().bucket("b"), "k")
    assert isinstance(caught.value, TypeError)
