"""Embedded rings are private by default, and a directory without access keys gains them."""

import asyncio
import logging
import shutil
import subprocess
import time
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest

import dynamo
from dynamo.cli.common import exits
from dynamo.cli.main import main
from dynamo.client.missing_key import KEY_REQUIRED
from dynamo.core.base import reports
from dynamo.embedded import layout
from dynamo.embedded.lifecycle import RingLifecycle
from dynamo.osutil import fsync
from dynamo.server.security.keyring import new_pair, read_key
from dynamo.storage import offline
from tests.embedded.zipping import zip_and_unpack
from tests.support.rings.urls import without_key

pytestmark = pytest.mark.net
thorough, heavy = pytest.mark.thorough, pytest.mark.heavy


def local(path: Path, **options):
    return dynamo.local(path=path, partitions=4, **options)


def create(path: Path, nodes: int = 1, **options) -> Path:
    with local(path, nodes=nodes, **options) as ring, ring.client(timeout=30) as kv:
        kv.put("k", "v", w="all")
    return path


def check_private(ring) -> None:
    with ring.client(timeout=30) as kv:
        assert kv.get("k", r="all") == "v"
    assert {x["door"] for x in ring._query_status(ring.nodes, 30).values()} == {"keys"}
    files = [*ring.path.glob("*.key"), ring.path / "cluster.secret", *ring.path.glob("n?")]
    assert [x.name for x in files if x.stat().st_mode & 0o077] == []


def key_names(ring) -> list[str]:
    reply = ring._transport.status(ring._addresses(["n1"]), reports.ACCESS_KEYS, 30)["n1"]
    return [key["name"] for key in reply["keys"]]


@pytest.fixture
def shared(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A directory that counts as open to other accounts, unlike the parents of `tmp_path`."""
    monkeypatch.setattr("dynamo.embedded.access_keys._is_shielded", lambda path: False)
    tmp_path.chmod(0o755)
    return tmp_path


def test_a_connection_without_the_key_fails_before_its_timeout_and_names_the_file(capsys):
    async def read(url):
        async with dynamo.connect_async(url, timeout=60) as kv:
            await kv.get("k")

    with dynamo.local(nodes=1, partitions=4) as ring:
        url, began = without_key(ring.url), time.monotonic()
        for call in (
            lambda: dynamo.connect(url, wait=60),
            lambda: asyncio.run(read(url)),
        ):
            with pytest.raises(dynamo.ConnectionFailed) as caught:
                call()
            assert [KEY_REQUIRED in reason for reason in caught.value.seeds.values()] == [True]
            assert "admin.key" in caught.value.hint
        for command in (["put", "k", "v"], ["status"], ["health", "--wait", "60s"]):
            assert main([*command, "--url", url, "--timeout", "60s"]) == exits.UNREACHABLE
            assert "admin.key" in capsys.readouterr().err
        assert time.monotonic() - began < 60
        with dynamo.connect(f"{ring.url}?timeout=30s") as kv:
            assert "k" not in kv


@thorough
def test_a_stopped_ring_gains_keys_and_auth_false_undoes_that(shared, caplog):
    caplog.set_level(logging.WARNING, "dynamo.local")
    with local(shared, nodes=1, auth=False) as ring, ring.client(timeout=30) as kv:
        kv["k"] = "v"
        with local(shared) as joined:
            assert joined.url == ring.url == without_key(ring.url)
        with pytest.raises(dynamo.ConfigurationError, match="auth=False"):
            local(shared, auth=True).open()
    assert not caplog.records
    (shared / "n1").chmod(0o755)  # as earlier releases created it
    with local(shared) as ring:
        check_private(ring)
    key = (shared / "admin.key").read_text()
    with local(shared, auth=False) as ring, dynamo.connect(without_key(ring.url), timeout=30) as kv:
        assert (kv["k"], layout.read_saved(shared).get("auth")) == ("v", None)
        body = {"do": "new", "name": "x", "public": new_pair().public, "allow": [["read", "", ""]]}
        assert ring._transport.change(ring._process("n1").client, reports.CHANGE_KEY, body, 30)[0]
    with local(shared) as ring:
        check_private(ring)
        assert key_names(ring) == ["admin", "nodes"], "any account could have added the other"
    assert (shared / "admin.key").read_text() == key, "backups may depend on it"
    assert ["admin.key" in x.getMessage() for x in caplog.records] == [True, False, True]


@thorough
def test_a_copy_that_has_lost_its_modes_opens_with_keys_of_its_own(shared):
    zip_and_unpack(original := create(shared / "ring"), copy := shared / "copy")
    with local(copy) as ring:
        check_private(ring)
    for name in "admin.key", "nodes.key":
        assert public_key(copy / name) != public_key(original / name)


def public_key(file: Path) -> str:
    return read_key(file)[1].public


@thorough
@pytest.mark.parametrize("step", ["chmod", "delete", "none in a private directory"])
def test_a_ring_that_is_unzipped_in_place_opens_after_one_step(tmp_path, request, step):
    if step in ("chmod", "delete"):
        request.getfixturevalue("shared")
    path = create(tmp_path / "my ring")
    before = public_key(path / "admin.key")
    zip_and_unpack(path, tmp_path / "zip")
    shutil.rmtree(path)
    (tmp_path / "zip").rename(path)
    if step == "chmod":
        with pytest.raises(dynamo.ConfigurationError) as caught:
            local(path).open()
        subprocess.run(caught.value.hint.rpartition("run: ")[2], shell=True, check=True)
    elif step == "delete":
        (path / "nodes.key").unlink()
    with local(path) as ring:
        check_private(ring)
    assert (public_key(path / "admin.key") == before) == (step != "delete")


@heavy
@pytest.mark.timeout(900)
@pytest.mark.parametrize("state", ["new", "no keys", "former keys", "copy", "undoing"])
def test_opening_can_be_interrupted_at_each_step(tmp_path, monkeypatch, state):
    path, saved = tmp_path / "ring", tmp_path / "saved"
    path.mkdir()
    if state != "new":
        create(path, 2, auth=state != "no keys")
    if state == "former keys":
        local(path, auth=False).open().close()
    path.rename(saved)
    path = tmp_path / "copy" if state == "copy" else path

    def interrupt_before(patch, owner, name):
        def interrupted(*arguments):
            if next(steps) == last:
                raise KeyboardInterrupt
            return real(*arguments)

        real = getattr(owner, name)
        patch.setattr(owner, name, interrupted)

    for last in count():
        shutil.rmtree(path, ignore_errors=True)
        shutil.copytree(saved, path)
        steps = count()
        with monkeypatch.context() as patch, suppress(KeyboardInterrupt):
            interrupt_before(patch, fsync, "sync_descriptor")  # before and after each new file
            interrupt_before(patch, offline, "reassign")
            interrupt_before(patch, RingLifecycle, "_publish_layout")
            local(path, nodes=2, auth=state != "undoing").open().close()
        if state == "new":
            create(path, 2)
        with local(path) as ring:
            check_private(ring)
        assert not list(path.glob("*/*.permit"))
        if next(steps) <= last:
            break
    assert last > 5
