"""Commands that rewrite a value keep its expiry, in a bucket with a default TTL."""

from __future__ import annotations

import pytest

import dynamo
from tests.support.commands import run_text

pytestmark = [pytest.mark.net, pytest.mark.thorough]
DEFAULT_S, EXPLICIT_S = 86_400, 3_600
TTLS = {"permanent": None, "explicit": EXPLICIT_S, "default": DEFAULT_S}


@pytest.fixture
def ring(monkeypatch):
    with dynamo.local(nodes=1, partitions=4) as started:
        monkeypatch.setenv("DYNAMO_URL", started.url)
        yield started


@pytest.fixture
def kv(ring):
    with ring.client(timeout=20) as client:
        client.set_properties(ttl=DEFAULT_S)
        for view in (client, client.group("g")):
            for key, ttl in TTLS.items():
                view.put(key, "saved")
                view.touch(key, ttl)
                view.counter(f"{key} counter", ttl=ttl).increment()
        yield client


def expiries(kv):
    return {(entry.group, entry.key): entry.expires_at for entry in kv.scan()}


@pytest.mark.parametrize("command", [["import"], ["rollback", "--yes"]])
@pytest.mark.parametrize("has_siblings", [False, True])
def test_an_export_is_restored_with_its_expiry(kv, command, has_siblings, tmp_path, capsys):
    if has_siblings:
        for key in TTLS:
            kv.put(key, "sibling", context=None, ttl=60)
    before, path = expiries(kv), str(tmp_path / "saved.jsonl")
    assert sum(expires_at is None for expires_at in before.values()) == 4
    run_text(capsys, "export", path)
    kv.delete_all(rate=None)
    run_text(capsys, *command, path)
    assert expiries(kv) == before


def test_an_imported_record_without_an_expiry_gets_the_default(kv, tmp_path, capsys):
    path = tmp_path / "records.jsonl"
    path.write_text('{"key": "new", "value": 1}\n')
    run_text(capsys, "import", str(path))
    assert kv.ttl("new") == pytest.approx(DEFAULT_S, rel=0.1)


@pytest.mark.parametrize("choice", [["--value", "saved"], ["--pick", "2"]])
def test_resolve_keeps_the_expiry(kv, choice, capsys):
    for key, ttl in TTLS.items():
        kv.put(key, "sibling", context=None, ttl=60)
        run_text(capsys, "resolve", key, *choice)
        assert (kv[key], kv.ttl(key)) == ("saved", ttl and pytest.approx(ttl, rel=0.1))
