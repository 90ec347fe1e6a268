import pytest

from tests.shortcuts.paths import RequestPath


@pytest.fixture
def path(request, monkeypatch):
    return RequestPath(request.param, monkeypatch)
