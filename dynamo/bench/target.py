"""Benchmarks the ring at a URL, using only a bucket of its own."""

from __future__ import annotations

import secrets
from dataclasses import replace
from pathlib import Path

import dynamo
from dynamo.bench import goal
from dynamo.bench.engine.check import CheckResult, call_for_keys, check
from dynamo.bench.engine.drivers import DynamoDriver, StoreDriver
from dynamo.bench.engine.history import History
from dynamo.bench.engine.pool import Progress, workers
from dynamo.bench.engine.worker import LoadSettings
from dynamo.bench.results import oplog
from dynamo.bench.results.document import run_document
from dynamo.bench.results.summary import Json, summarize
from dynamo.bench.workloads.definition import Workload
from dynamo.embedded.layout import CORE_DEFAULTS, LOCAL

# Undoes the short timers and the small partition count that `dynamo.local` uses for tests.
PRODUCTION: Json = {name: CORE_DEFAULTS[name] for name in LOCAL}
PROBE_S, PROBE_WARM_UP_S = 2.0, 0.3
STALL_SHARE = 0.25  # a probe with fewer misses may have hit a single stall, not an overload
# An overload leaves its hot keys with large version vectors, which would slow every later step of
# a search. Each step therefore rotates the keys by this share, whose multiples spread evenly.
KEY_SHIFT = 0.381966
TTL_MARGIN_S = 3_600
LOAD_RATE_MIN = 200  # keys per second, to estimate how long the keys must live
CHECKED_KEYS = 5_000
CONVERGE_S = 15.0
DELETES_MAX = 4  # per key; a write that timed out can still arrive during the cleanup


class Benchmark:
    """One benchmark. If `settings.rate` is 0, it searches for the highest passing rate."""

    def __init__(self, url: str, workload: Workload, settings: LoadSettings, key: str = "") -> None:
        self.bucket = f"bench-{secrets.token_hex(8)}"
        runs = 1 if settings.rate else len(goal.BACKOFF)
        self.ttl_s = round(TTL_MARGIN_S + runs * settings.seconds + workload.count / LOAD_RATE_MIN)
        self._workload, self._settings, self._history = workload, settings, History()
        self._spec = DynamoDriver.spec(
            url=url, key=key, bucket=self.bucket, ttl=self.ttl_s, groups=workload.groups
        )
        # For checking and deleting, regardless of the consistency levels under test.
        self._quorum = self._spec | {"r": "quorum", "w": "quorum", "timeout": 2.0, "wait": 3.0}

    def run(self, ring: str, progress: Progress) -> Json:
        """Load the keys, measure and check. `ring` describes the ring for the report."""
        settings, workload, steps = self._settings, self._workload, list[Json]()
        spec = self._spec | {"timeout": settings.timeout_s}
        specs = [spec | {"r": 1} if workload.any_replica else spec] * settings.processes

        def passes(rate: float, is_probe: bool) -> bool:
            shift = round(len(steps) * KEY_SHIFT * workload.count)
            step = replace(settings, rate=rate, seed=settings.seed + len(steps), key_shift=shift)
            if is_probe:
                seconds = min(PROBE_S, step.seconds)
                step = replace(step, seconds=seconds, warm_up_s=PROBE_WARM_UP_S, log="")
            start, verb = pool.start(step), "Trying" if is_probe else "Measuring"
            pool.wait(start + step.seconds, f"{verb} {rate:,.7g} ops/s")
            summary = summarize(pool, start, step, detailed=bool(step.log))
            verdict, _ = goal.evaluate([summary], step.p99_s)
            steps.append(summary | {"verdict": verdict})
            if verdict == goal.PASS:
                return True
            # One stall must not cap the whole search, so the first miss gets a second try.
            total, first = summary["ops"]["all"], all(s["verdict"] == goal.PASS for s in steps[:-1])
            retry = is_probe and first and total["missed"] < STALL_SHARE * total["due"]
            return retry and passes(rate, True)

        if settings.log:
            oplog.clear(Path(settings.log))
        with workers(specs, workload, settings.seed, self._history, progress) as pool:
            pool.load()
            if settings.rate:
                passes(settings.rate, False)
            else:
                goal.search(passes)
        last: Json = steps[-1] | {"check": self._check(progress).to_json()}
        about = f"{ring}; open loop for {settings.seconds:g} s, timeout {settings.timeout_s:g} s"
        result = run_document(replace(settings, rate=last["offered_s"]), workload, [last], about)
        result["client_compiled"] = False
        return goal.conclude(
            result | {"bucket": self.bucket, "steps": [] if settings.rate else steps}
        )

    def _check(self, progress: Progress) -> CheckResult:
        arguments = self._quorum, self._workload, self._history, progress, CHECKED_KEYS
        try:
            findings = check(*arguments)
            if findings.lost and not findings.phantoms:  # the writes may still be in hints
                progress("Waiting for replicas to converge", 0.0)
                with dynamo.connect(self._spec["url"], key=self._spec["key"]) as kv:
                    kv.wait_converged(CONVERGE_S, self.bucket)
                findings = check(*arguments)
        except dynamo.DynamoError as error:
            return CheckResult(note=f"Some writes could not be read back: {error}")
        return findings

    def clean_up(self, progress: Progress) -> str:
        """Delete the keys that were written. Return why some may remain, or "".

        Deleting by name avoids a scan, whose cost grows with the other data in the ring.
        """
        keys = {key for key, writes in self._history.by_key().items() if writes}
        if not self._history.complete:
            keys.update(range(self._workload.count))

        async def delete(driver: StoreDriver, key: str) -> None:
            for _ in range(DELETES_MAX):
                if not await driver.read(key):  # a delete removes only the siblings that were read
                    return
                await driver.delete(key)
            raise dynamo.DynamoError(f"{key} is still being written")

        try:
            if keys:
                call_for_keys(
                    self._quorum, keys, delete, lambda share: progress("Cleaning up", share)
                )
        except dynamo.DynamoError as error:
            return str(error)
        return "" if self._history.complete else "a worker did not report which keys it wrote"
