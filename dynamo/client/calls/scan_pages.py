"""Requests the pages of a scan, and merges what the replicas list. It does no I/O.

A fetch lists a *window* of consecutive partitions. Each replica gets its partitions in *runs*, and
one request names a whole run. The rows that nodes have examined so far set the size of both, so a
small bucket takes one request per node, and a large one a request per page of each partition.

A node of 0.10.0 lists only the first partition of a request, so its runs have one partition.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import batched, chain
from operator import lt
from typing import Any, NamedTuple

from msgspec import Struct

from dynamo.client.calls.batch import Flow
from dynamo.client.calls.page_limit import GROWTH, PageLimit, page_bytes
from dynamo.client.calls.scan_cursors import Position
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.params import ScanParams
from dynamo.core.base import groups
from dynamo.core.base import messages as m
from dynamo.core.base.messages import Malformed
from dynamo.core.base.storage_keys import partition_of_storage_key
from dynamo.core.cluster import ring

PAGE_ROWS = 256  # per request, which a node handles in one step
RUN_ROWS = 200  # expected in a run, so that most take one page
ROWS_MIN, ROWS_MAX = 16, 2_048  # expected in a window
WINDOW_MAX = 1_024
OLD_WINDOW_MAX = 32  # with a node that lists one partition per request
LEFT_OUT = 8  # fetches that skip an unresponsive replica
TRIES = 3

Share = tuple[int, int, int]  # a partition, and a replica's share of its values (see `m.Scan`)
Replicas = Callable[[int], Sequence[str]]  # the names of those that may list a partition
Request = Callable[[str, ScanParams], Op]  # builds the request for a replica's page


class _Page(NamedTuple):
    op: Op
    keys: list[bytes]  # storage keys
    stamps: dict[int, int]  # of the listed partitions
    lost: list[int]


class Agreed(Struct, gc=False):
    """The result of a key that all `replicas` have listed with the same checksum."""

    row: m.ScanRow
    replicas: Iterable[str]
    page: Op  # the request that has returned it
    started_ms: int  # of the earliest request that has listed it, or before
    began: int  # the logical time before that


class Listings:
    """What the replicas have listed in one window, which starts at the position `start`."""

    def __init__(self, start: Position, stop: int, began: int) -> None:
        self.start = start
        self.partitions = range(start[0], stop)
        self.end: Position = (stop, b"")  # no replica that has responded has stopped before it
        # By partition and replica. A stamp is 0 if the listing does not count (see `m.ScanIs`).
        self.stamps: defaultdict[int, dict[str, int]] = defaultdict(dict)
        self.lost: set[int] = set()  # the partitions in which a listing includes a lost range
        self.unreached: set[int] = set()  # those before which a replica has stopped
        self.pages: list[_Page] = []
        self.was_retried = False  # if so, its latencies may include a backlog
        self.storage_keys: dict[bytes, bytes] = {}  # by full key, since replicas list the same
        self._began = began

    def add(self, name: str, pages: list[_Page], rest: Sequence[Share], allows_lost: bool) -> None:
        """Record a replica's run. `rest` has the partitions that it has not finished."""
        stamps: dict[int, int] = {}
        for page in pages:
            continued = next(iter(page.stamps))
            before = stamps.get(continued)
            stamps |= page.stamps
            if before not in (None, stamps[continued]):
                stamps[continued] = 0
        lost = [partition for page in pages for partition in page.lost]
        self.lost.update(lost)
        if not allows_lost:
            stamps |= dict.fromkeys(lost, 0)
        for partition, stamp in stamps.items():
            self.stamps[partition][name] = stamp
        self.pages += pages
        if rest:
            self.end = min(self.end, (rest[0][0], pages[-1].op.response.upto))
            self.unreached.update(
                [partition for partition, _, _ in rest if partition not in stamps]
            )

    def reached(self) -> range:
        """Return the partitions that have a part before `end`."""
        return range(self.start[0], self.end[0] + bool(self.end[1]))

    def keys(self, end: Position) -> list[bytes]:
        """Return the storage keys up to a position that any replica has listed, in order."""
        keys = sorted(set[bytes]().union(*[page.keys for page in self.pages]))
        return keys[: bisect_right(keys, _last_key(end))]

    def agreed(self, end: Position) -> dict[bytes, Agreed]:
        """Return the results of the keys up to a position that need no get."""
        last_key, began = _last_key(end), self._began
        started_ms = min([page.op.started_ms for page in self.pages], default=0)
        copies = Counter(
            chain(*[zip(page.keys, page.op.response.checks, strict=False) for page in self.pages])
        )
        agreed = {}
        for op, keys, _, _ in self.pages:
            for key, check, row in zip(keys, op.response.checks, op.response.rows, strict=False):
                if row is not None and key <= last_key:
                    replicas = self.stamps[partition_of_storage_key(key)]
                    if copies[key, check] == len(replicas):
                        agreed[key] = Agreed(row, replicas, op, started_ms, began)
        return agreed


def _last_key(end: Position) -> bytes:
    """Return a bound that no storage key up to a position exceeds, and every later one does."""
    return end[1] or (ring.partition_range(end[0] - 1)[1] if end[0] else b"")


class Pager:
    """Sizes the windows of one scan, and provides the flows that list them."""

    def __init__(self, match: bytes, timeout_ms: int, allows_lost: bool = False) -> None:
        """With `allows_lost`, a listing counts even if it includes a lost range."""
        self.with_values = False
        self.left_out: dict[str, int] = {}  # replica -> fetches that skip it
        is_all = groups.covers_all_buckets(match)
        self._match, self._key_prefix = (b"", match[1:]) if is_all else (match, b"")
        self._allows_lost = allows_lost
        self._partitions = 0
        self._old_nodes: set[str] = set()
        self._limit = PageLimit(timeout_ms)
        self._rows = ROWS_MIN
        self._recent_rows = self._recent_partitions = 0.0  # examined, on all replicas

    def window(self, start: Position, partitions: int, began: int = 0) -> Listings:
        """Start the listings of the next partitions. `began` is the logical time."""
        self._partitions = partitions
        most = OLD_WINDOW_MAX if self._old_nodes else WINDOW_MAX
        size = 1 if groups.is_grouped(self._match) else min(self._fitting(self._rows), most)
        return Listings(start, min(start[0] + size, partitions), began)

    def _fitting(self, rows: int) -> int:
        """Return how many partitions are likely to have this many rows."""
        if self._recent_rows < 1:
            return WINDOW_MAX
        return max(1, int(rows * self._recent_partitions / self._recent_rows))

    def advance(self, listings: Listings) -> None:
        """Adapt the next window to one whose listings have been used."""
        self.left_out = {name: left - 1 for name, left in self.left_out.items() if left > 1}
        if not listings.pages:
            return
        responses = [page.op.response for page in listings.pages]
        size = sum([page_bytes(response.keys, response.rows) for response in responses])
        most = self._rows
        if not listings.was_retried:
            self._limit.record(size, max([x.op.ended_ms - x.op.started_ms for x in listings.pages]))
            most = min(GROWTH * self._rows, ROWS_MAX)
        replicas = max(map(len, listings.stamps.values()))
        rows = sum([response.cost or len(response.keys) for response in responses]) / replicas
        self._rows = max(1, min(int(rows * self._limit.bytes / size), most)) if size else most
        self._recent_rows /= 2
        self._recent_partitions /= 2

    def restart(self, listings: Listings) -> None:
        """Continue with small windows, because this one must be retried."""
        listings.was_retried = True
        self._rows = min(self._rows, ROWS_MIN)
        self._limit.restart()

    # --- requests -----------------------------------------------------------------------------

    def flows(
        self, listings: Listings, partitions: range, replicas: Replicas, request: Request
    ) -> Iterator[tuple[tuple[int, str], Flow[None]]]:
        """Yield the flows that add the missing listings of these partitions, earliest first."""
        runs = [
            (run, name)
            for name, shares in self._shares(listings, partitions, replicas).items()
            for run in batched(shares, self._run_size(name), strict=False)
            if name not in self.left_out
        ]
        for run, name in sorted(runs, key=lambda each: each[0][0][0]):
            yield (run[0][0], name), self._list_run(name, run, listings, request)

    def _run_size(self, name: str) -> int:
        return 1 if name in self._old_nodes else self._fitting(RUN_ROWS)

    def _shares(
        self, listings: Listings, partitions: range, replicas: Replicas
    ) -> dict[str, list[Share]]:
        """Return each replica's partitions. Those that are not being skipped share the values."""
        shares: defaultdict[str, list[Share]] = defaultdict(list)
        divisions: dict[Sequence[str], list[tuple[str, int, int]]] = {}
        for partition in partitions:
            names = replicas(partition)
            if names not in divisions:
                asked = [name for name in names if name not in self.left_out]
                count = len(asked) if self.with_values else 0
                divisions[names] = [(name, index, count) for index, name in enumerate(asked)]
            listed = listings.stamps.get(partition, ())
            for name, index, count in divisions[names]:
                if name not in listed:
                    shares[name].append((partition, index, count))
        return shares

    def _list_run(
        self, name: str, run: Sequence[Share], listings: Listings, request: Request
    ) -> Flow[None]:
        """List a run on one replica, in as many pages as a window may need.

        The pages count only at the end. Otherwise they would make each other's successors spare.
        """
        pages: list[_Page] = []
        start = listings.start[1] if run[0][0] == listings.start[0] else b""
        for rows in range(self._rows, 0, -PAGE_ROWS):
            params = self._params(run, start, min(rows, PAGE_ROWS))
            op = request(name, params)
            yield op
            if op.response is None:
                self.left_out[name] = LEFT_OUT
                if op.error is not None and not pages:
                    raise op.error
                break  # without an error, it was cancelled
            self.left_out.pop(name, None)
            pages.append(self._checked(name, op, params, run, listings))
            count, is_continued, start = len(pages[-1].stamps), bool(start), op.response.upto
            run = run[count - bool(start) :]
            self._recent_partitions += count - is_continued
            if not op.response.stamps:
                self._old_nodes.add(name)
                if not start:
                    self._recent_rows += len(op.response.keys)
                    break
            # A page that has stopped early counts as full, whichever limit it has reached.
            self._recent_rows += params.limit if run else op.response.cost
            if not run:
                break
        if pages:
            listings.add(name, pages, run, self._allows_lost)

    def _params(self, run: Sequence[Share], start: bytes, rows: int) -> ScanParams:
        (partition, share, shares), *more = run
        return ScanParams(
            partition=partition,
            ver=0,
            phase=0,
            match=self._match,
            start=start,
            limit=rows,
            groups=1,
            share=share,
            shares=shares,
            more=more,
            key_prefix=self._key_prefix,
        )

    def _checked(
        self, name: str, op: Op, params: ScanParams, run: Sequence[Share], listings: Listings
    ) -> _Page:
        """Return the page that a request has received, or raise Malformed."""
        response: m.ScanIs = op.response
        named = [partition for partition, _, _ in run]
        stamps = dict(zip(named, response.stamps or [response.stamp], strict=False))
        keys = self._storage_keys(response.keys, listings.storage_keys)
        bounds = [params.start, *keys, (response.upto or b"\xff\xff\xff") + b"\0"]
        if (
            not all(map(lt, bounds, bounds[1:], strict=False))
            or response.upto == params.start != b""
        ):
            raise Malformed(f"{name} listed partition {params.partition} out of order")
        last = next(reversed(stamps))
        if response.upto and partition_of_storage_key(response.upto) != last:
            raise Malformed(f"{name} ended a page outside partition {last}")
        if not stamps.keys() >= {*response.lost, *[key[0] << 8 | key[1] for key in keys]}:
            raise Malformed(f"{name} listed a partition that it was not asked for")
        return _Page(op, keys, stamps, response.lost)

    def _storage_keys(self, keys: list[Any], known: dict[bytes, bytes]) -> list[bytes]:
        match = self._match
        for key in [key for key in keys if type(key) is not bytes or key not in known]:
            if type(key) is not bytes or not key or (match and not groups.matches(key, match)):
                raise Malformed("a replica listed a key outside the scan")
            known[key] = ring.storage_key(key, self._partitions)
        return list(map(known.__getitem__, keys))
