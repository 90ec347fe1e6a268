"""The commands that measure the manual's results, grouped into parts that can be repeated."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from typing import NamedTuple

from bench.manual import checks, tables
from dynamo.bench.results.summary import Json


class Run(NamedTuple):
    """The arguments of `python -m` that run a suite."""

    command: str
    full_options: str
    fast_options: str
    # Returns what makes the result unusable.
    check: Callable[[Json], str] = lambda result: ""

    def words(self, is_fast: bool) -> list[str]:
        return shlex.split(f"{self.command} {self.fast_options if is_fast else self.full_options}")


class Part(NamedTuple):
    minutes: float  # on two idle cores
    runs: list[Run]
    blocks: Callable[..., tables.Blocks]  # takes the result of each run
    plots: tuple[str, ...] = ()  # of the first run


FAST_PEERS = "--repeats 1 --seconds 0.5 --warm-up 0 --keys 100"
PARTS = {
    "slow-member": Part(
        4.9,
        [
            Run("bench slow-member", "--seconds 15", "--seconds 1 --rate 50", checks.all_stores),
            Run(
                "bench slow-member --fault 'majority down'",
                "--seconds 9",
                "--seconds 1 --rate 50",
                checks.all_stores,
            ),
        ],
        tables.slow_member,
        plots=("slow-member",),
    ),
    "throughput": Part(
        9.0,
        [
            Run(
                "bench peers --durability fsync "
                "--stores dynamo,dynamo-auth,dynamo-lww,etcd,nats,redis "
                "--workloads put,get,a,b,shared --in-flight 1,64",
                "--repeats 7 --seconds 0.5 --warm-up 0.2",
                FAST_PEERS,
                checks.peers,
            )
        ],
        tables.throughput,
        plots=("peers-throughput", "peers-single-calls"),
    ),
    "slow-disk": Part(
        1.6,
        [
            Run(
                "bench peers --slow-disk --durability fsync --stores dynamo,etcd,nats "
                "--workloads put,bench/peers/mixed.toml --in-flight 1,64",
                "--repeats 5 --seconds 0.7 --warm-up 0.2",
                FAST_PEERS,
                checks.peers,
            )
        ],
        tables.slow_disk,
    ),
    "slow-reads": Part(
        1.3,
        [
            Run(
                f"bench cold-reads --stores dynamo --engine {engine}",
                f"--keys {keys} --seconds 1.5",
                "--keys 200 --seconds 0.2 --repeats 1",
                checks.cold_reads,
            )
            for engine, keys in (("rocksdb", 20_000), ("sqlite", 12_000))
        ],
        tables.slow_reads,
    ),
    "features": Part(
        8.0,
        [
            Run(
                "bench features",
                "--repeats 5",
                "--repeats 1 --only '^(... 100 B|count|Django: session.*)$'",
                checks.workload,
            ),
            Run(
                "bench features --scale 10",
                "--repeats 3",
                "--repeats 1 --only '^count$'",
                checks.workload,
            ),
        ],
        tables.features,
    ),
    "scale": Part(
        3.8,
        [
            Run(
                "bench scale --nodes 3 --engines rocksdb,sqlite",
                "--keys 100000,1000000 --seconds 1.5",
                "--keys 1000 --seconds 0.2 --repeats 1",
            )
        ],
        tables.scale,
    ),
    "growth": Part(
        1.6,
        [
            Run(
                "bench scale --cap 0.05 --period-ms 200",
                "--nodes 3,12 --seconds 2 --repeats 5",
                "--nodes 3,4 --seconds 1 --repeats 1 --keys 200",
                checks.growth,
            )
        ],
        tables.growth,
    ),
    "soak": Part(
        18.0,
        [
            Run(
                "bench soak",
                f"--keys {keys} --seconds {seconds}",
                f"--keys {keys // 500} --seconds 8 --rate 50 --partitions 16 --timeout 10",
                checks.soak,
            )
            for keys, seconds in ((500_000, 240), (5_000_000, 600))
        ],
        tables.soak,
    ),
    "long-soak": Part(
        95.0,
        [
            Run(
                "bench soak --maintenance",
                "--keys 5000000 --seconds 5400 --rate 150",
                "--keys 1000 --seconds 8 --rate 50 --partitions 16 --timeout 10",
                checks.soak,
            )
        ],
        tables.long_soak,
        plots=("soak",),
    ),
    "failures": Part(
        1.2,
        [
            Run(
                "bench run a --keys 1000 --processes 1 --warm-up 0.5 --faults 'kill n1 @ 1s'",
                "--rate 200 --seconds 8 --repeats 2",
                "--rate 50 --seconds 2 --repeats 1",
                checks.workload,
            ),
            Run(
                "bench outage", "--seconds 10 --cuts 5", "--seconds 1 --cuts 1 --keys 100 --rate 20"
            ),
        ],
        tables.failures,
    ),
    "sites": Part(
        1.8,
        [Run("bench sites --only random", "--seconds 10", "--seconds 1 --keys 500 --partitions 8")],
        tables.sites,
    ),
    "scatter": Part(
        1.4,
        [
            Run(
                "bench scatter --rebuilds 0",
                "--pairs 5",
                "--pairs 1 --nodes 6 --widths 2 --puts 500",
            )
        ],
        tables.scatter,
    ),
    "gateway": Part(
        1.4,
        [
            Run(
                "bench gateway",
                "--repeats 5",
                "--keys 100 --seconds 0.1 --repeats 1",
                checks.gateway,
            )
        ],
        tables.gateway,
    ),
}


def commands_table() -> str:
    rows = [
        f"| `{name}` | `{run.command} {run.full_options}` |"
        for name, part in PARTS.items()
        for run in part.runs
    ]
    return "\n".join(["| part | command |", "|---|---|", *rows])
