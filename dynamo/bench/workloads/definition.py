"""A validated workload: an operation mix, a key distribution and a source of values."""

from __future__ import annotations

import random
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from dynamo.bench.workloads.generators import CHOOSERS, Chooser, chooser
from dynamo.bench.workloads.ycsb_keys import THETA, YcsbLatest, YcsbZipfian

KINDS = ("read", "update", "insert", "modify", "delete", "add", "scan")
ADDS = ("item", "count")  # `add` appends a cart item or increments the worker's own count
KEYS_MAX = 10_000_000
VALUE_BYTES_MAX = 1 << 20
TAG_BYTES = 40  # the smallest value that always has room for the identity of its write
GROUP_ROWS = 1_000  # initial size of an ordered group, in workloads with scans


class WorkloadError(ValueError):
    """A workload is invalid. The message names the setting and its allowed values."""


@dataclass(frozen=True)
class Workload:
    """The fields are described in `dynamo docs workloads`. Construction raises WorkloadError."""

    name: str
    title: str
    about: str
    mix: tuple[tuple[str, float], ...]
    count: int = 10_000
    chooser: str = "scrambled"
    theta: float = 0.99
    hot_keys: float = 0.2
    hot_ops: float = 0.8
    value_bytes: int = 100
    value_bytes_max: int = 0  # the top of a size range, or 0 for a fixed size
    scan_min: int = 1
    scan_max: int = 100
    adds: str = ""
    any_replica: bool = False
    not_offered: str = ""  # a reason why the workload must not run
    records: tuple[bytes, ...] = field(default=(), repr=False)  # used instead of generated values
    warnings: tuple[str, ...] = ()  # input that has no effect on the benchmark
    ycsb: bool = False  # use YCSB's version of `chooser`
    growth: float = 0.0  # see `YcsbZipfian`

    def __post_init__(self) -> None:
        try:
            self._validate()
        except (ValueError, TypeError) as error:
            raise WorkloadError(f"workload {self.name}: {error}") from None

    def _validate(self) -> None:
        if self.not_offered:
            raise ValueError(f"it is not offered. {self.not_offered}")
        shares = [share for _, share in self.mix]
        if not all(type(share) in (int, float) and share >= 0 for share in shares):
            raise ValueError("the shares in the mix must be numbers from 0 to 1")
        if abs(sum(shares) - 1) > 1e-6:
            raise ValueError(f"the shares in the mix add up to {sum(shares):g}, not to 1")
        for what, value, low, high in (
            ("the number of keys", self.count, 1, KEYS_MAX),
            ("the value size", self.value_bytes, 1, VALUE_BYTES_MAX),
            ("the largest value size", self.largest, self.value_bytes, VALUE_BYTES_MAX),
            ("the shortest scan", self.scan_min, 1, GROUP_ROWS),
            ("the longest scan", self.scan_max, self.scan_min, GROUP_ROWS),
        ):
            if type(value) is not int or not low <= value <= high:
                raise ValueError(f"{what} must be from {low:,} to {high:,}, not {value!r}")
        if any(type(x) not in (int, float) for x in (self.theta, self.hot_keys, self.hot_ops)):
            raise ValueError("theta, hot_keys and hot_ops must be numbers")
        if type(self.any_replica) is not bool:
            raise ValueError(f"any_replica must be true or false, not {self.any_replica!r}")
        if type(self.ycsb) is not bool or (self.ycsb and self.theta != THETA):
            raise ValueError(f"ycsb must be true or false, and true requires theta = {THETA}")
        if type(self.growth) not in (int, float) or not self.growth >= 0:
            raise ValueError(f"growth must be a number >= 0, not {self.growth!r}")
        if self.chooser not in CHOOSERS:
            raise ValueError(f"chooser must be one of {', '.join(CHOOSERS)}, not {self.chooser!r}")
        if self.adds not in (ADDS if "add" in self.kinds else ("",)):
            raise ValueError('a mix with `add`, and no other, needs adds = "item" or "count"')
        if self.adds and (self.records or self.kinds - {"add", "read"}):
            raise ValueError("`add` writes its own values, so it can be combined with reads only")
        self.choose(random.Random(0), 0)

    @property
    def kinds(self) -> set[str]:
        return {kind for kind, share in self.mix if share}

    @property
    def largest(self) -> int:
        return self.value_bytes_max or self.value_bytes

    @property
    def tagged(self) -> bool:
        """Whether each value identifies its write. Other values are checked by checksum."""
        return not self.records and self.value_bytes >= TAG_BYTES

    @property
    def groups(self) -> int:
        """The number of ordered groups, or 0 without scans. Key k is in group k % groups."""
        return -(-self.count // GROUP_ROWS) if "scan" in self.kinds else 0

    def choose(self, rng: random.Random, seed: int) -> Chooser:
        """Return a key chooser. Workers share `seed`, so they agree on the hot keys."""
        count, hot_keys = self.count, self.hot_keys
        if self.ycsb and self.chooser == "scrambled":
            return YcsbZipfian(rng, count, self.growth)
        if self.ycsb and self.chooser == "latest":
            return YcsbLatest(rng, count)
        if self.ycsb and 0 <= hot_keys <= 1:
            hot_keys = int(count * hot_keys) / count  # YCSB rounds the hot set down
        return chooser(self.chooser, rng, count, self.theta, hot_keys, self.hot_ops, seed)

    def changed(self, count: int | None, size: int | None, size_max: int = 0) -> Workload:
        """Return a copy with another key count or value size, where given."""
        sized = self if size is None else replace(self, value_bytes=size, value_bytes_max=size_max)
        return sized if count is None else replace(sized, count=count)

    def describe(self) -> str:
        mix = ", ".join(f"{100 * share:.3g}% {kind}" for kind, share in self.mix if share)
        spread = self.chooser.replace(
            "scrambled", "YCSB zipfian" if self.ycsb else "scrambled zipf"
        )
        top = f" to {self.largest:,}" if self.largest > self.value_bytes else ""
        source = f"{len(self.records):,} records" if self.records else "values"
        values = "" if self.adds else f"; {source} of {self.value_bytes:,}{top} B"
        return f"{mix}; {self.count:,} keys, {spread}{values}"

    def to_json(self) -> dict[str, Any]:
        """Return the workload for a result file, which must not contain the user's records."""
        return asdict(self) | {"records": len(self.records), "does": self.describe()}
