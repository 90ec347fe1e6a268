"""A virtual ring with a nightly job, for tests that build one situation by hand."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from dynamo.server.security.keyring import ID_BYTES, SECRET_BYTES, RingSecret
from tests.operations.backups import seams
from tests.operations.backups.catalog import Result
from tests.operations.backups.layout import Layout
from tests.operations.backups.ring import BackupSimulatedRing
from tests.operations.backups.seeds import memory_folder, simplify_stores
from tests.operations.backups.workload import Workload

NAMES = ["n1", "n2", "n3"]


class NightlyJob:
    """Three RocksDB nodes with some keys, whose backups go to `saved`."""

    def __init__(self, folder: Path) -> None:
        rng = random.Random(1)
        self.folder, self.saved = folder, folder / "saved"
        self.ring = ring = BackupSimulatedRing(folder / "ring", rng)
        secret = RingSecret(rng.randbytes(ID_BYTES).hex(), rng.randbytes(SECRET_BYTES).hex())
        secret.write(ring.folder / "cluster.secret")
        self.workload = Workload(ring, rng, Counter())
        self.start_empty()

    def start_empty(self) -> None:
        Layout("rocksdb", 3, 4).write_founders(self.ring.folder, NAMES)
        for name in NAMES:
            self.ring.add(name)
        self.ring.start(NAMES)
        assert self.ring.settle()

    def write(self, count: int = 20) -> None:
        self.workload.write_some(count)

    def fetch(self, name: str, *options: object, code: int = 0) -> dict:
        """Run the job. Paths of backups in the result are replaced by their names."""
        result = self.run("backup", self.saved / name, "--fetch", *options, code=code).json
        result["deleted"] = sorted(Path(path).name for path in result["deleted"])
        return result | {"kept": {Path(path).name: why for path, why in result["kept"].items()}}

    def run(self, *words: object, code: int = 0) -> Result:
        result = self.ring.command(*words)
        assert result.code == code, result
        return result

    @property
    def left(self) -> list[str]:
        return sorted(path.name for path in self.saved.iterdir())

    def largest_table(self, name: str, node: str = "n1") -> Path:
        return max((self.saved / name / node).glob("data/*.sst"), key=lambda x: x.stat().st_size)


@pytest.fixture
def job(monkeypatch: pytest.MonkeyPatch) -> Iterator[NightlyJob]:
    with TemporaryDirectory(dir=memory_folder()) as folder:
        seams.install(monkeypatch)
        simplify_stores(monkeypatch, "rocksdb", folder)
        made = NightlyJob(Path(folder).resolve())
        with closing(made.ring):
            made.write()
            yield made
