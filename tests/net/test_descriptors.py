"""Raising the limit on open files."""

import resource

import pytest

from dynamo.net.descriptors import MACOS_MAX, raise_descriptor_limit

pytestmark = pytest.mark.thorough


def test_the_descriptor_limit_is_raised_to_what_macos_accepts(monkeypatch):
    limits = [256, resource.RLIM_INFINITY]

    def setrlimit(_, wanted):
        if wanted[0] > MACOS_MAX:
            raise ValueError("current limit exceeds maximum limit")
        limits[:] = wanted

    monkeypatch.setattr(resource, "getrlimit", lambda _: limits)
    monkeypatch.setattr(resource, "setrlimit", setrlimit)
    raise_descriptor_limit()
    assert limits[0] == MACOS_MAX
