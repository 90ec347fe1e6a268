"""`dynamo rollback` returns keys to their saved state, in simulated and real rings."""

from __future__ import annotations

import io
import random
import shlex
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest

import dynamo
from dynamo.cli.common import exits
from dynamo.client.api.raw import Raw, StoredKey
from dynamo.operations.bulk.rollback import KeySelection, Reverter, SavedKey
from dynamo.operations.bulk.scratch import scratch_database
from dynamo.testing import Ring as SimRing
from tests.support.commands import run_json, run_text
from tests.support.plugins.engines import ENGINES
from tests.support.repetitions import slow_after
from tests.support.rings.urls import in_bucket

pytestmark = pytest.mark.thorough

_numbers = count()


def state(kv):
    return {
        (x.group, x.key): (sorted(x.siblings, key=repr), x.expires_at) for x in kv.scan(r="all")
    }


def mutate(kv, rng, steps):
    """Write values of all types at random. Keys change their type after a delete."""
    for _ in range(steps):
        place, key, n = (
            rng.choice([kv, kv, kv.group("g")]),
            f"k{rng.randrange(12)}",
            rng.randrange(5),
        )
        ttl = rng.choice([None, 5_000 + n])
        with suppress(dynamo.WrongType, dynamo.ConflictError):
            match rng.randrange(9):
                case 0:
                    place.put(key, n, context=None, ttl=ttl)
                case 1:
                    place.put(key, n, ttl=ttl)
                case 2:
                    place.counter(key).increment(n)
                case 3:
                    place.set(key).add(n)
                case 4:
                    place.set(key).discard(n)
                case 5:
                    with place.map(key) as fields:
                        fields.counter("c").increment(n)
                        fields.map("m").register("r").set(n)
                case 6:
                    place.touch(key, ttl)
                case _:
                    place.delete(key, context=place.read(key).context)


def snapshot(kv):
    raw = Raw(kv)
    walk, saved = raw.walk(r="all"), {}
    while not walk.complete:
        saved |= {x.full: SavedKey(*StoredKey.of(x.response)[1:3]) for x in raw.fetch(walk)}
    return saved


def roll_back(kv, saved):
    """Return the number of keys changed, and the keys that still differ."""
    with scratch_database() as scratch:
        run = Reverter(Raw(kv), scratch, KeySelection(b"default"), all_up=True)
        for full, values in saved.items():
            run.save(full, values)
        run.compare(lambda _: None)
        run.apply(True, lambda _: None)
        run.compare(lambda _: None)
        return run.changed, list(run.differences(True))


@pytest.fixture
def sim():
    with SimRing(nodes=3, seed=1) as sim:
        yield sim


@pytest.mark.parametrize("seed", slow_after(4, [0, 2, 5, 7, 1, 3, 4, 6]))
def test_any_history_is_undone_despite_an_interruption_and_a_stale_replica(sim, seed, monkeypatch):
    rng, real, puts = random.Random(seed), Raw.put, count()

    def interrupted(*arguments):
        answer = yield from real(*arguments)
        if next(puts) == seed:
            raise KeyboardInterrupt
        return answer

    with sim.client() as kv:
        kv.set_properties(conflicts="newest" if seed % 2 else "siblings")
        sim.advance(3)
        mutate(kv, rng, 120)
        saved, expected = snapshot(kv), state(kv)
        kv.set_properties(ttl=9_000)
        mutate(kv, rng, 120)
        sim.kill("n2")
        monkeypatch.setattr(Raw, "put", interrupted)
        with pytest.raises(KeyboardInterrupt):
            roll_back(kv, saved)
        assert roll_back(kv, saved)[1] == []
        sim.start("n2")
        sim.advance(30)
        assert state(kv) == expected
        assert roll_back(kv, saved) == (0, [])


def test_a_concurrent_crdt_update_does_not_undo_the_rollback(sim):
    with sim.client(via="n1") as kv, sim.client(via="n3", w=1) as isolated:
        kv.set("s").add("good")
        kv.counter("c").increment(10)
        saved = snapshot(kv)
        kv.set("s").discard("good")
        kv.set("s").add("bad")
        kv.counter("c").increment(1_000)
        sim.advance(1)
        sim.partition(["n1", "n2"], ["n3"])
        isolated.set("s").add("late")
        isolated.counter("c").increment(1)
        assert roll_back(kv, saved) == (2, [])
        kv.counter("c").increment(2)
        sim.heal()
        sim.advance(30)
        assert (kv["s"], kv["c"]) == ({"good", "late"}, 13)


def test_a_value_that_has_expired_since_is_not_kept_alive(sim):
    with sim.client() as kv:
        kv.put_many({"gone": 1, "persisted": 1}, ttl=5)
        saved = snapshot(kv)
        kv.touch("persisted", None)
        sim.advance(6)
        assert (roll_back(kv, saved), state(kv)) == ((1, []), {})


@pytest.mark.parametrize("error_ms", [7_200_000, -7_200_000])
def test_expiry_follows_the_ring_and_not_this_machine(sim, monkeypatch, error_ms):
    with sim.client() as kv:
        kv.put("live", 1, ttl=3_600)
        kv.put("expired", 1, ttl=5)
        saved = snapshot(kv)
        kv.put_many({"live": 2, "expired": 2})
        sim.advance(6)
        now_ms = kv._calls.clock.wall_ms() + error_ms
        with monkeypatch.context() as patch:
            patch.setattr(kv._calls.clock, "wall_ms", lambda: now_ms)
            assert roll_back(kv, saved) == (2, [])
        assert kv.get_many(["live", "expired"]).found == {"live": 1}


def test_a_key_is_not_deleted_if_the_bucket_would_refuse_its_saved_value(sim):
    with sim.client() as kv:
        kv["k"] = "plain"
        saved = snapshot(kv)
        del kv["k"]
        kv.set_properties(type="counter")
        kv.counter("k").increment(3)
        sim.advance(3)
        _, (difference,) = roll_back(kv, saved)
        assert "must be a counter" in difference.error
        assert kv["k"] == 3


@pytest.fixture(scope="module", params=ENGINES)
def ring(request, tmp_path_factory):
    path = tmp_path_factory.mktemp("ring") / "r"
    with dynamo.local(nodes=3, path=path, partitions=16, engine=request.param) as ring:
        yield ring


@pytest.mark.net
class TestCommand:
    @pytest.fixture
    def kv(self, ring, monkeypatch, tmp_path, capsys):
        """A bucket that was exported to the file `f` and then corrupted."""
        monkeypatch.chdir(tmp_path)
        monkeypatch.setenv("DYNAMO_URL", in_bucket(f"{ring.url}&timeout=10s", f"b{next(_numbers)}"))
        with dynamo.connect(timeout=10) as kv:
            kv.put_many(dict.fromkeys(["a", "ab", "deleted", "same"], "good"))
            run_json(capsys, "export", "f", "-b", kv.name)
            kv.put_many(dict.fromkeys(["a", "ab", "new"], "bad"))
            del kv["deleted"]
            yield kv

    def test_previews_and_asks_before_writing(self, kv, capsys, monkeypatch):
        before = state(kv)
        assert run_json(capsys, "rollback", "f", "--dry-run")["plan"] == {
            "create": 1, "overwrite": 2, "leave": 1, "expire": 0, "delete": 0, "keep": 1,
        }  # fmt: skip
        assert "--yes" in run_text(capsys, "rollback", "f", code=exits.REFUSED)[1]
        assert state(kv) == before
        monkeypatch.setattr("sys.stdin", io.StringIO(kv.name))
        monkeypatch.setattr("sys.stdin.isatty", lambda: True)
        assert "Rolled back 3 keys" in run_text(capsys, "rollback", "f")[0]
        assert (kv["a"], kv["deleted"], kv["new"]) == ("good", "good", "bad")

    def test_only_selected_keys_change(self, kv, capsys):
        run_json(capsys, "rollback", "f", "--key", "a", "--yes", "--delete-new")
        assert (kv["a"], kv["ab"]) == ("good", "bad")
        run_json(capsys, "rollback", "f", "--prefix", "a", "--yes", "--delete-new")
        assert (kv["ab"], kv.get("deleted"), kv["new"]) == ("good", None, "bad")

    @pytest.mark.parametrize("save", ["export", "backup"])
    def test_a_group_or_one_of_its_keys_can_be_selected(self, kv, capsys, save):
        group, undo = kv.group("a"), ("rollback", "saved", "--yes", "--delete-new", "-g", "a")
        group.put_many(dict.fromkeys([0, "0", "x"], "good")).check()
        run_json(capsys, save, "saved")
        group.put_many(dict.fromkeys([0, 1, "0", "x"], "bad")).check()
        kv["a"] = kv.group("ab")[0] = "later"
        for options, values in [
            (["--key", "int:0"], ["good", "bad", "bad", "bad"]),
            (["--prefix", "x"], ["good", "bad", "bad", "good"]),
            ([], ["good", "good", "good"]),
        ]:
            run_json(capsys, *undo, *options)
            assert [entry.value for entry in group.range()] == values
        assert kv["a"] == kv.group("ab")[0] == "later"

    @pytest.mark.parametrize("save", ["export", "backup"])
    def test_skipped_buckets_are_named(self, kv, capsys, save):
        others = {f"{kv.name}-{number}" for number in range(12)}
        for name in others:
            kv.bucket(name)["k"] = 1
        run_json(capsys, save, "saved")
        for options in (["--dry-run"], ["--yes"], ["--yes"]):
            out, err = run_text(capsys, "rollback", "saved", *options)
            assert all(name in err for name in others)
        assert f"All saved keys of bucket {kv.name} match" in out
        skipped = set(run_json(capsys, "rollback", "saved")["skipped_buckets"])
        assert skipped >= others
        assert kv.name not in skipped
        assert run_json(capsys, "rollback", "f", "--yes")["skipped_buckets"] == []
        assert "All selected keys" in run_text(capsys, "rollback", "f", "--key", "a")[0]

    def test_incomplete_or_invalid_source_changes_nothing(self, kv, capsys):
        text, before = Path("f").read_text(), state(kv)
        files = {"cut": text[:-9], "twice": text * 2, "empty": "", "f.partial": text}
        for name, content in files.items():
            Path(name).write_text(content)
        run_json(capsys, "backup", "one-node", "--node", "n1")
        for name in (*files, "one-node"):
            run_text(capsys, "rollback", name, "--yes", "--delete-new", code=exits.REFUSED)
        assert state(kv) == before

    def test_keys_changed_by_concurrent_writers_are_listed(self, kv, capsys, monkeypatch):
        real = Reverter.apply
        with monkeypatch.context() as patch:
            patch.setattr(Reverter, "apply", lambda *given: (real(*given), kv.put("same", "bad")))
            out, err = run_text(capsys, "rollback", "f", "--yes", code=exits.CONFLICT)
        assert out.endswith("\n\nsame  has another value or expiry\n")
        run_text(capsys, *shlex.split(err.splitlines()[-1])[1:])
        assert kv["same"] == "good"

    @pytest.mark.heavy
    @pytest.mark.timeout(1_200)
    @pytest.mark.parametrize("size", [1_000, pytest.param(100_000, marks=pytest.mark.slow)])
    def test_a_backup_is_restored_exactly_while_another_bucket_serves(self, kv, capsys, size):
        rng, keys, done = random.Random(1), [f"row:{at}" for at in range(size)], threading.Event()
        kv.put_many({key: {"id": key} for key in keys}, ttl=9_000).check()
        mutate(kv, rng, 100)
        expected = state(kv)
        run_json(capsys, "backup", "saved")
        kv.put_many(dict.fromkeys(keys[::3], "overwritten")).check()
        kv.put_many(dict.fromkeys(keys[1::3], "sibling"), context=None).check()
        kv.delete_many(keys[2::3]).check()
        mutate(kv, rng, 100)

        def serve():
            with dynamo.connect(timeout=5) as client:
                other, served = client.bucket("other"), 0
                while not done.wait(0.002):
                    other["k"] = served = served + 1
                    assert other["k"] == served
                return served

        with ThreadPoolExecutor(1) as pool:
            load = pool.submit(serve)
            try:
                result = run_json(capsys, "rollback", "saved", "--yes", "--delete-new")
            finally:
                done.set()
            assert load.result() == kv.bucket("other")["k"]
        assert result["changed"] >= size
        assert state(kv) == expected
