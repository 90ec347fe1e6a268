"""The command line of `python -m bench`. Defaults come from each suite's dataclass."""

from __future__ import annotations

import re
from argparse import ArgumentParser, ArgumentTypeError, Namespace
from collections.abc import Callable
from dataclasses import fields
from functools import partial
from pathlib import Path
from typing import Any

from bench.backups import suite as backups
from bench.compare import suite as compare
from bench.faults import bad_node, impairments, outage, overload, rebuild, reunion, slow_scans
from bench.features import suite as features
from bench.gateway import suite as gateway
from bench.large import suite as large
from bench.load import hot_keys
from bench.load.measure import Setup
from bench.manual.parts import PARTS
from bench.micro import client_overhead, components
from bench.peers import cold_reads, slow_member
from bench.peers import suite as peers
from bench.scale import scatter
from bench.scale import suite as scale
from bench.sites import drain
from bench.sites import suite as sites
from bench.soak import ratios
from bench.soak import suite as soak
from dynamo.storage import ENGINES

EXITS = "exit codes: 0 success, 1 wrong data, missed goal or regression, 2 usage, 5 invalid result"


def number(low: float, high: float) -> Callable[[str], float]:
    """Return an argument type for a bounded number, which has the type of `low`."""

    def value(text: str) -> float:
        if not low <= (value := type(low)(text.replace(",", ""))) <= high:
            raise ArgumentTypeError(f"{text!r} is not from {low:,} to {high:,}")
        return value

    value.__name__ = type(low).__name__  # argparse says "invalid int value"
    return value


def listed[T](item: Callable[[str], T]) -> Callable[[str], tuple[T, ...]]:
    def comma_separated(text: str) -> tuple[T, ...]:
        return tuple(item(part.strip()) for part in text.rstrip(",").split(","))

    return comma_separated


def pattern[T](regex: str, example: str, convert: Callable[..., T]) -> Callable[[str], T]:
    def value(text: str) -> T:
        if not (match := re.fullmatch(regex, text)):
            raise ArgumentTypeError(f"{text!r} is not a value such as {example}")
        return convert(*match.groups())

    return value


LEVELS = listed(pattern(r"(\d+)/(\d+)", "1/1,2/2", lambda r, w: (int(r), int(w))))
SETTING = pattern(r"(\w+)=([\d_]+)", "hedge_ms_max=20", lambda name, value: (name, int(value)))
GOAL = pattern(r"([\d.]+)(m?)s", "20ms", lambda value, milli: float(value) / (1e3 if milli else 1))
RATE, SECONDS, SHARE = number(0.1, 1_000_000), number(0.1, 600), number(0.0, 1)
IN_FLIGHT, KEYS, REPLICAS = number(1, 4096), number(1, 10_000_000), number(1, 7)
COMMON = {
    "--nodes": (number(1, 12), "number of nodes"),
    "--durability": (("memory", "interval", "fsync"), "when writes reach the disk"),
    "--partitions": (number(1, 65_536), "number of partitions"),
    "--keys": (KEYS, "keys to load first"),
    "--size": (number(1, 1 << 20), "value size in bytes"),
    "--rate": (RATE, "operations per second, in an open loop"),
    "--in-flight": (IN_FLIGHT, "concurrent operations, in a closed loop"),
    "--seconds": (SECONDS, "length of each measurement"),
    "--warm-up": (number(0.0, 60), "unmeasured seconds before each measurement"),
    "--timeout": (number(0.01, 10), "timeout of an operation, in seconds"),
    "--repeats": (number(1, 20), "number of repeats"),
    "--processes": (number(1, 16), "load generator processes"),
    "--seed": (number(0, 2**32), "random seed"),
    "--only": (str, "measure only the components whose name contains this text"),
    "--json": (bool, "print the result as JSON"),
    "--out": (Path, "folder for result.json and report.html"),
    "--png": (bool, "also save each plot as an image in the --out folder"),
}
OUTPUT = "--json --out --png"
NEED_WORKLOAD = "rate pinned levels faults r w n partitions set keys out p99_s"


class Command:
    """A subcommand. Calling it adds an argument: `kind` is a type, bool, or a tuple of choices."""

    def __init__(self, commands: Any, name: str, about: str, config: type | None, common: str):
        self._parser = commands.add_parser(name, help=about, description=about)
        self._config = config
        for flag in common.split():
            self(flag, *COMMON[flag])

    def __call__(self, flag: str, kind: Any, text: str, **more: Any) -> None:
        name = flag.lstrip("-").replace("-", "_")
        if hasattr(self._config, f"{name}_s"):
            name = more["dest"] = f"{name}_s"
        if default := more.get("default", getattr(self._config, name, None)):
            text += (
                f" (default: {','.join(map(str, default)) if type(default) is tuple else default})"
            )
        more |= (
            {"action": "store_true"}
            if kind is bool
            else {"type" if callable(kind) else "choices": kind}
        )
        self._parser.add_argument(flag, help=text, **more)


def _load_commands(command: Callable[..., Command]) -> None:
    common = "--nodes --durability --partitions --keys --size --warm-up --timeout --repeats"
    common += f" --processes --seed {OUTPUT}"
    about = "run a workload; without one, run puts and then gets in a closed loop for 3 s each"
    run = command("run", about, Setup, f"--rate --in-flight --seconds {common}")
    sweep = command("sweep", "measure latency at increasing rates", Setup, common)
    for add, default in ((run, None), (sweep, "a")):
        add(
            "workload",
            str,
            "a name from `list`, or a TOML or YCSB file",
            nargs="?",
            default=default,
        )
        add("--n", REPLICAS, "replication factor")
        add("--r", REPLICAS, "read consistency level")
        add("--w", REPLICAS, "write consistency level")
        add("--set", SETTING, "a node setting; repeatable", action="append", metavar="NAME=N")
        add("--arrivals", ("poisson", "fixed"), "spacing of operations in an open loop")
    run("--p99", GOAL, "a latency goal, such as 20ms, that decides the exit code", metavar="TIME")
    run(
        "--ops", number(1, 5_000_000), "without a workload: operations to run, instead of --seconds"
    )
    run("--pinned", bool, "connect each process to one node, as behind a load balancer")
    run("--levels", LEVELS, "run once for each R/W pair, as in 1/1,1/2,2/2")
    run("--faults", str, "kill, partition, slow, rolling, or steps such as 'kill n3 @ 5s'")
    sweep("--from", RATE, "lowest rate", dest="low", default=500.0)
    sweep("--to", RATE, "highest rate", dest="high", default=32_000.0)
    sweep("--steps", number(2, 30), "number of rates", default=10)
    sweep("--seconds", *COMMON["--seconds"], default=5.0)

    common = f"--nodes --durability --size --in-flight --seconds --only {OUTPUT}"
    add = command("compare", "test for a regression between two versions", compare.Config, common)
    add("a", str, "the earlier checkout or result file")
    add("b", str, "the later checkout or result file")
    add("--pairs", number(1, 200), "pairs of alternating measurements")
    about = "a loaded ring, single blocking calls, or components"
    add("--what", ("ring", "calls", "micro"), about)
    add("--relevant", SHARE, "the smallest relative change that counts as a regression")
    add("--plant", SHARE, "slow B down by this fraction, to test the comparison's sensitivity")

    common = f"--keys --size --seconds --warm-up --repeats --processes --seed {OUTPUT}"
    add = command("peers", "compare dynamo with other stores", peers.Config, common)
    add("--stores", listed(str), "stores from `list` (default: all that are installed)")
    add("--workloads", listed(str), "workloads from `list`, or shared: YCSB A from 16 processes")
    add("--in-flight", listed(IN_FLIGHT), "numbers of concurrent operations")
    add("--durability", ("fsync", "interval", "both"), "when writes reach the disk")
    add("--slow-disk", bool, "add 2 ms to every sync and 0.5 ms to every round trip (Linux)")

    common = f"--durability --size --in-flight --seconds --repeats {OUTPUT}"
    add = command("scale", "measure cost by ring size and data size", scale.Config, common)
    add("--nodes", listed(number(1, 24)), "ring sizes, each measured with the first key count")
    add("--keys", listed(KEYS), "key counts, each measured with the first ring size")
    engine = pattern(f"({'|'.join(ENGINES)})", "sqlite", str)
    add("--engines", listed(engine), f"storage engines, measured in turn: {', '.join(ENGINES)}")
    about = "measure growth with each node limited to this share of a core, such as 0.1 (Linux)"
    add("--cap", number(0.01, 1), f"{about}; --in-flight is then per node, and 32 by default")
    add("--period-ms", number(1, 1_000), "with --cap: the period of the CPU quota (default: 100)")
    add("--base", str, "with --cap: another checkout to measure in the same rounds")

    about = "measure CPU time, rebuild time and the risk of data loss by scatter width"
    common = f"--durability --partitions --size --in-flight {OUTPUT}"
    add = command("scatter", about, scatter.Config, common)
    add("--base", str, "the checkout of the first ring, which has no limit (default: this one)")
    add("--nodes", number(5, 24), "number of nodes")
    add("--zones", number(0, 24), "number of zones, such as one for each host; 0 is none")
    add("--widths", listed(number(0, 23)), "scatter widths of the other rings; 0 is no limit")
    add("--puts", number(1, 5_000_000), "puts in each measurement")
    add("--pairs", number(1, 200), "rounds of alternating measurements")
    add("--rebuilds", number(0, 20), "nodes to replace in each ring, before one is removed")
    add("--transfer-kib-s", number(1, 1 << 20), "each node's transfer limit during a rebuild")


def _fault_commands(command: Callable[..., Command]) -> None:
    about = "measure availability during a node failure and network partitions"
    common = f"--durability --keys --size --rate --timeout --seed {OUTPUT}"
    add = command("outage", about, outage.Config, common)
    add("--nodes", number(4, 12), "number of nodes")
    add("--seconds", number(1.0, 600), "how long the node is down")
    add("--cuts", number(1, 10_000), "number of network partitions")
    add("--cut", SECONDS, "length of each network partition, in seconds")

    about = "measure cached gets beside scans and background work on a slow disk (needs strace)"
    add = command("slow-scans", about, slow_scans.Config, f"--keys {OUTPUT}")
    add("--base", str, "another checkout to measure as well")
    activity = pattern(f"({'|'.join(slow_scans.ACTIVITIES)})", "scan", str)
    add("--activities", listed(activity), f"any of {', '.join(slow_scans.ACTIVITIES)}")
    engine = pattern(f"({'|'.join(ENGINES)})", "sqlite", str)
    add("--engines", listed(engine), f"any of {', '.join(ENGINES)}")
    add("--read-ms", number(0.1, 100), "the delay of each disk read")
    add("--idle", bool, "send no gets, and only time the activities")

    about = "measure the rebuild of Merkle trees after SIGKILL, and the gets beside it"
    add = command("rebuild", about, rebuild.Config, f"--keys --size --repeats {OUTPUT}")
    add("--base", str, "another checkout to measure in turn")
    add("--rate", number(1.0, 1_000), "the most gets per second, one at a time")
    add("--seconds", SECONDS, "seconds of gets in each repeat, with and without a rebuild")

    about = "measure goodput during an overload, and the recovery"
    add = command(
        "overload", about, overload.Config, f"--durability --processes --timeout {OUTPUT}"
    )
    add("--nodes", number(3, 12), "number of nodes")
    add("--capacity", number(0, 1_000_000), "the ring's rate limit in requests/s, or 0 for none")
    add("--times", number(0.1, 100), "offered load, as a multiple of the limit or measured peak")
    add("--seconds", number(2.0, 600), "length of the overload")
    add("--calm", number(2.0, 600), "seconds at half load before; three times as long afterwards")
    add("--nuisances", bool, "add a slow node, a stalled client, idle connections and garbage")

    about = "measure anti-entropy for a node that returns after its hints have stopped"
    add = command("reunion", about, reunion.Config, f"--keys --size --partitions {OUTPUT}")
    add("--nodes", number(3, 12), "number of nodes")
    add("--durability", ("interval", "fsync"), "when writes reach the disk")
    add("--changed", SHARE, "fraction of the keys that change while the node is down")
    add("--rate", RATE, "background operations per second (default: half of the machine's CPU)")
    add("--steady", SECONDS, "seconds of load before the node is killed")
    add("--limit", number(1.0, 600), "seconds to wait for convergence")
    add("--quiet", bool, "run no background load, and compare the traffic with its budget")

    about = "measure the traffic of adding a site, and each site's latency with the link up and cut"
    common = f"--durability --partitions --keys --size --seconds --timeout {OUTPUT}"
    add = command("sites", about, sites.Config, common)
    add("--nodes", number(1, 6), "nodes in each site")
    add("--rtt", number(0.001, 1), "round trip time between the sites, in seconds")
    add("--rate", number(1.0, 10_000), "the most calls per second in each site, one at a time")
    add("--only", str, f"use only this data set: {', '.join(sites.DATA_SETS)}")


def _partial_failure_commands(command: Callable[..., Command]) -> None:
    about = "measure every kind of call while one node is slow or partly connected"
    add = command("bad-node", about, bad_node.Config, f"--rate --seconds {OUTPUT}")
    add("--sizes", listed(number(3, 12)), "numbers of nodes")
    add("--only", str, f"use only this fault: {', '.join(bad_node.FAULTS)}".replace("%", "%%"))

    about = "compare latency over time with etcd and NATS while one member is slow"
    add = command("slow-member", about, slow_member.Config, f"--rate --seconds --timeout {OUTPUT}")
    add("--stores", listed(pattern("(dynamo|etcd|nats)", "dynamo,etcd", str)), "stores to measure")
    add("--fault", (*impairments.OF_A_PROCESS, slow_member.MAJORITY_DOWN), "what goes wrong")

    about = "measure gets of uncached keys on a disk with slow reads, and a cached get beside them"
    common = f"--nodes --keys --size --seconds --repeats {OUTPUT}"
    add = command("cold-reads", about, cold_reads.Config, common)
    add("--stores", listed(pattern("(dynamo|etcd|nats)", "dynamo,etcd", str)), "stores to measure")
    add("--base", str, "another checkout to compare with")
    add("--engine", ENGINES, "dynamo's storage engine")
    add("--read-ms", number(0.1, 100), "the delay of each disk read")
    add("--in-flight", IN_FLIGHT, "uncached gets in flight")

    about = "measure how fast hints drain over links with limited bandwidth"
    add = command("drain", about, drain.Config, f"--size --seconds {OUTPUT}")
    link = pattern(r"([1-9]\d{0,4})/(\d{1,3})", "10/200", lambda *each: tuple(map(int, each)))
    add("--links", listed(link), "links, each as Mbit/s and the round trip in ms, such as 10/200")
    add("--nodes", number(1, 3), "nodes in each site")
    add("--loads", listed(number(0, 95)), "steady loads in percent of the link, or 0 for none")
    add("--load-nodes", number(1, 15), "nodes in each site under a steady load")

    about = "measure the bytes sent per large put on limited links, and small calls beside them"
    add = command("large", about, large.Config, f"--nodes --timeout --repeats {OUTPUT}")
    add("--base", str, "another checkout to measure in turn")
    add("--secure", bool, "use authentication and encryption")
    add("--mbit", number(0, 100_000), "bandwidth of each node's link, or 0 for no limit")
    add("--value-bytes", number(1, 4_194_000), "size of a large value")
    add("--puts", number(1, 200), "large puts in each repeat")
    add("--gap", number(0.0, 60), "seconds from the start of one large put to the next")


def _soak_commands(command: Callable[..., Command]) -> None:
    about = "run web sessions and cache entries on a large store, with a node down for a time"
    common = f"--keys --size --rate --partitions --timeout {OUTPUT}"
    add = command("soak", about, soak.Config, common)
    add("--seconds", number(2.0, 86_400), "length of the run")
    add("--store", ("dynamo", "redis"), "the store to measure")
    add("--engine", ENGINES, "dynamo's storage engine")
    add("--durability", ("interval", "fsync"), "when writes reach the disk")
    add("--lifetime", number(60.0, 1e9), "TTL of a web session, in seconds")
    add("--cache-ttl", SECONDS, "TTL of a cache entry, in seconds")
    add("--cache-size", COMMON["--size"][0], "size of a cache entry in bytes")
    add("--maintenance", bool, "also restart each node in turn, and then take a backup")
    add("--build", str, "folder that keeps the built store for later runs", metavar="FOLDER")
    add("--build-only", bool, "build the store in the --build folder, and run no load")

    about = "measure the bytes and CPU time of nightly backups"
    add = command("backups", about, backups.Config, f"--keys --size {OUTPUT}")
    add("--base", str, "an earlier checkout to measure first, on the same ring")
    add("--changed", SHARE, "fraction of the keys that change each night")
    add("--nights", number(1, 100), "backups after the first one")

    about = "time every feature through every interface, beside its nearest peer"
    add = command("features", about, features.Config, f"--repeats {OUTPUT}")
    add("--base", str, "an earlier checkout to measure in turn")
    add("--only", str, "a regular expression that selects rows by name")
    add("--scale", number(1, 100), "multiply the sizes, and leave out the rows without one")

    about = "compare the costs of two soaks of different sizes"
    add = command("soak-ratios", about, ratios.Config, "--json")
    add("small", str, "the result file or folder of the smaller store")
    add("large", str, "the result file or folder of the larger store")


def parse(argv: list[str] | None) -> Namespace:
    about = "Benchmark dynamo on this machine. To measure a running ring, use `dynamo bench`."
    parser = ArgumentParser(prog="python -m bench", description=about, epilog=EXITS)
    command = partial(Command, parser.add_subparsers(dest="command", required=True))
    _load_commands(command)
    _fault_commands(command)
    _partial_failure_commands(command)
    _soak_commands(command)
    common = "--nodes --durability --processes --in-flight --size --seconds --repeats --timeout"
    about = "compare write throughput on one key with that on separate keys"
    add = command("hot", about, hot_keys.Config, f"{common} {OUTPUT}")
    add("--only", str, f"measure only these writes: {', '.join(hot_keys.WRITES)}")
    about = "compare the Redis listener with the HTTP gateway, the native client and Redis"
    common = f"--durability --keys --size --seconds --repeats {OUTPUT}"
    command("gateway", about, gateway.Config, common)
    add = command("micro", "time individual components", components.Config, "--only --json")
    add("--seconds", number(0.001, 10), "time per component")
    add("--save", bool, "save the result as the new baseline")
    add = command(
        "toll", "compare clients with raw sockets", client_overhead.Config, "--nodes --json"
    )
    add("--seconds", number(0.01, 60), "length of each measurement")
    add("--rounds", number(1, 100), "number of rounds")
    add = command("manual", "measure every result in the manual, and update its pages", None, "")
    about = "folder that keeps each finished part, so that a later run continues"
    add("--out", Path, about, required=True)
    part = pattern(f"({'|'.join(PARTS)})", "slow-disk", str)
    add("--only", listed(part), f"measure these parts, even if finished: {', '.join(PARTS)}")
    add("--partial", bool, "update the pages even if some parts are not finished")
    add("--fast", bool, "try the command with tiny runs, and write the pages to the --out folder")
    add = command("report", "print results and combine them in one HTML page", None, "--png")
    add("files", str, "result files or folders", nargs="+")
    add("--out", Path, "folder for report.html", default=".")
    add = command("verify", "recompute results from their operation logs", None, "--json")
    add("files", str, "folders written by --out", nargs="+")
    command("list", "list goals, workloads, faults and stores", None, "--json")
    options = parser.parse_args(argv)
    if problem := _conflict(options):
        parser.error(problem)
    return options


def _conflict(options: Namespace) -> str:
    given = {name for name, value in vars(options).items() if value}
    if options.command == "run" and not options.workload:
        if names := sorted(given.intersection(NEED_WORKLOAD.split())):
            return f"--{names[0].removesuffix('_s')} needs a workload: python -m bench run a ..."
    elif "ops" in given:
        return "--ops cannot be used with a workload: use --seconds"
    for pair in ("rate in_flight", "ops seconds", "levels r", "levels w", "save only"):
        if given.issuperset(pair.split()):
            return "--{} cannot be used with --{}".format(*pair.replace("_", "-").split())
    if options.command == "scale" and "cap" not in given and given & {"base", "period_ms"}:
        return "--base and --period-ms need --cap"
    if "plant" in given and options.what == "micro":
        return "--plant cannot be used with --what micro, which takes the best of short timings"
    return "--png needs --out" if "png" in given and "out" not in given else ""


def config[T](kind: type[T], options: Namespace, **others: object) -> T:
    """Build a suite's dataclass from the options that were given."""
    values = {field.name: getattr(options, field.name, None) for field in fields(kind)}
    return kind(**{name: value for name, value in values.items() if value is not None} | others)


def setup(options: Namespace) -> Setup:
    """Build the setup of a run or a sweep."""
    knobs = {name: getattr(options, name) for name in ("n", "partitions") if getattr(options, name)}
    configured = config(Setup, options, knobs=knobs | dict(options.set or []))
    return configured.closed(configured.in_flight) if configured.in_flight else configured
