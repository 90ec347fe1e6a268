"""Calls work while another thread is importing a module that the client looks for."""

import sys
from types import ModuleType
from unittest.mock import Mock
from uuid import UUID, uuid4

import pytest

from dynamo.client.causality import callers, frameworks
from dynamo.testing import FakeClient

pytestmark = pytest.mark.thorough

OPTIONAL = (
    "asyncio",
    "asyncio.events",
    "flask",
    "django.core.signals",
    "starlette.applications",
    "numpy",
    "pydantic",
)


class OrderId(UUID):
    """A subclass, which the codec looks up among NumPy's scalars before it converts it."""


def test_calls_succeed_while_optional_modules_are_still_empty(monkeypatch: pytest.MonkeyPatch):
    kv, order = FakeClient(), uuid4()
    with monkeypatch.context() as patch:
        for name in OPTIONAL:
            patch.setitem(sys.modules, name, ModuleType(name))
        kv["order"] = OrderId(int=order.int)
        kv.counter("visits").increment()
        assert kv.bucket("default", UUID)["order"] == order


def test_a_framework_is_hooked_if_its_import_ends_without_another_module(monkeypatch):
    signals = ModuleType("django.core.signals")
    monkeypatch.setitem(sys.modules, signals.__name__, signals)
    unhooked = [signals.__name__]
    for module in callers, frameworks:
        monkeypatch.setattr(module, "UNHOOKED", unhooked)
    client = callers.Callers()
    client.current_cache()
    signals.request_started, signals.request_finished = Mock(), Mock()
    client.current_cache()
    signals.request_started.connect.assert_called_once()
