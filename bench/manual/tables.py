"""Formats results as the Markdown tables and paragraphs of the manual.

Each function takes the results of one part, and returns text for the marks in the pages.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterable, Sequence
from statistics import median

from bench.compare.stats import ratio_and_range
from bench.features.suite import cpu_ms
from bench.gateway.suite import IN_FLIGHT, NAMES
from bench.peers.suite import RATIOS, SHARED, SHARED_PROCESSES
from bench.soak.checks import last_quarter, second_half
from dynamo.bench.results.report import digits, latency, rate_and_latencies
from dynamo.bench.results.summary import Json, failed_of

Blocks = dict[str, str]  # Markdown by the name of its mark
COLUMNS = 100
STORES = {"dynamo": "dynamo", "etcd": "etcd", "nats": "NATS KV", "redis": "Redis, `WAIT 1`"}
DEFAULT_RING = "dynamo-auth"
WORKLOADS = {  # in the order of the README
    SHARED: f"YCSB A, {SHARED_PROCESSES} processes",
    "a": "YCSB A, 50% gets",
    "b": "YCSB B, 95% gets",
    "put": "puts",
    "get": "gets",
    "mixed": "50% puts",
}
CONTENDERS = {name: NAMES[name] for name in ("native", "http", "listener", "redis")}
_API_NAMES = re.compile(
    r"^dynamo \w+|\w+[_.]\w+|^(add|count|modify|touch)$|FakeClient|(?<=listener: )[A-Z]+"
)
PUBLISHED_CALLS = (
    *("put 100 B", "get 100 B", "put 1 MB", "get 1 MB", "touch", "modify", "counter"),
    *("put_many", "get_many", "scan", "scan a bucket of 10", "range of 10", "count"),
    *("set: add one", "set: in"),
    *("Django: set", "Django: get", "Django: session load and save"),
    *("listener: SET 100 B", "listener: GET 100 B", "HTTP: PUT 100 B", "HTTP: GET 100 B"),
    *("dynamo import", "dynamo export", "delete_all"),
)
SIZING_CALLS = ("get 100 B", "put 100 B", "Django: session load and save")
PAGE_GETS = 3  # in the example of the sizing guide
COMPARED = ("dynamo", "etcd", "nats")


def table(names: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    head, *body = (f"| {' | '.join(cells)} |" for cells in (names, *rows))
    return "\n".join([head, "|---|" + "--:|" * (len(names) - 1), *body])


def paragraph(text: str) -> str:
    return textwrap.fill(text, COLUMNS, break_on_hyphens=False)


def rounded(value: float) -> str:
    """Format a time with two significant digits, or as a whole number if it has more."""
    return f"{value:,.{0 if value >= 9.95 else 1 if value >= 0.995 else 2}f}"


def _p50_and_p99(p50_ms: float, p99_ms: float) -> str:
    return f"{rounded(p50_ms)} / {rounded(p99_ms)} ms"


def conditions(measured: Json) -> Blocks:
    machine = (
        "Unless noted, results are for Python {python}. One machine ran every server and client: "
        "{cpu}, with {cores} cores and {memory_gib:.0f} GiB of memory."
    )
    software = "The results were measured with pyzmq {pyzmq}, msgspec {msgspec} and rocksdict "
    software += "{rocksdict}."
    return {
        "conditions": paragraph(machine.format(**measured)),
        "environment": paragraph(software.format(**measured)),
    }


def _cells(peers: Json) -> dict[tuple[str, int], dict[str, Json]]:
    """Index the cells by workload and number in flight, and then by store."""
    names = {store["label"]: store["name"] for store in peers["stores"]}
    cells: dict[tuple[str, int], dict[str, Json]] = {}
    for cell in peers["cells"]:
        row = cells.setdefault((WORKLOADS[cell["workload"]], cell["in_flight"]), {})
        row[names[cell["store"]]] = cell
    return cells


def _ratios(row: dict[str, Json], variant: str = "dynamo") -> list[str]:
    return [ratio_and_range(row[store][RATIOS[variant]]) for store in ("etcd", "nats")]


def throughput(peers: Json) -> Blocks:
    cells, most = _cells(peers), max(peers["config"]["in_flight"])
    stores = [DEFAULT_RING if store == "dynamo" else store for store in STORES]
    rates = [
        [workload, *(digits(rate_and_latencies(row[store])["ops_s"]) for store in stores)]
        for workload in WORKLOADS.values()
        if (row := cells.get((workload, most)))
    ]
    ratios = []
    for (workload, count), row in cells.items():
        ratios.append([workload, str(count), *_ratios(row)])
        if workload in (WORKLOADS["a"], WORKLOADS[SHARED]):
            ratios.append([f"{workload}, last write wins", str(count), *_ratios(row, "dynamo-lww")])
    etcd, nats, redis = (
        re.findall(r"\d+\.\d+\.\d+", peers["peer_versions"][program])[0]
        for program in ("etcd", "nats-server", "redis-server")
    )
    return {
        "throughput": table(["operations/s", *STORES.values()], rates),
        "ratios": table(["workload", "in flight", "over etcd", "over NATS"], ratios),
        "versions": paragraph(f"This run used etcd {etcd}, NATS {nats} and Redis {redis}."),
    }


def slow_disk(peers: Json) -> Blocks:
    rows = []
    for (workload, in_flight), row in _cells(peers).items():
        p99 = [row[store]["get_p99_ms"] for store in COMPARED]
        gets = " / ".join(map(rounded, p99)) + " ms" if all(p99) else "–"
        rows.append([workload, str(in_flight), *_ratios(row), gets])
    names = ["workload", "in flight", "over etcd", "over NATS", "get p99 of dynamo / etcd / NATS"]
    return {"slow-disk": table(names, rows)}


def slow_reads(*results: Json) -> Blocks:
    rocksdb, sqlite = (median(x["ops_s"] for x in each["rounds"]["dynamo"]) for each in results)
    sentence = (
        f"At {results[0]['config']['read_ms']:g} ms per disk read, a node serves "
        f"{round(rocksdb, -2):,.0f} uncached gets a second with RocksDB, and "
        f"{round(sqlite, -2):,.0f} with SQLite."
    )
    return {"slow-reads": paragraph(sentence)}


def features(result: Json, larger: Json) -> Blocks:
    """`larger` is a run with `--scale`."""
    scaled = {row["name"]: row for row in larger["calls"]}

    def cells(row: Json) -> list[str]:
        peer = "" if row["peer"] == "Redis" else f" ({row['peer']})"
        return [
            rounded(cpu_ms(row["ours"])),
            rounded(row["over_peer"]) + peer if row["peer"] else "",
        ]

    rows = [
        [
            _API_NAMES.sub(r"`\g<0>`", row["name"]),
            f"{row['size']:,}" if row["size"] else "",
            rounded(row["ours"]["elapsed_ms"]),
            *cells(row),
            *(cells(scaled[row["name"]])[:1] if row["name"] in scaled else [""]),
        ]
        for row in result["calls"]
        if row["name"] in PUBLISHED_CALLS
    ]
    scale = larger["config"]["scale"]
    names = [
        "call",
        "size",
        "elapsed",
        "CPU",
        "CPU over the peer's",
        f"CPU at {scale} times the size",
    ]
    return {"features": table(names, rows), "sizing": sizing(result)}


def sizing(result: Json) -> str:
    """Describe the nodes' CPU time for single calls, and for a web page that makes several."""
    nodes_ms = {row["name"]: row["ours"]["servers_ms"] for row in result["calls"]}
    get, put, session = (nodes_ms[name] for name in SIZING_CALLS)
    page = session + PAGE_GETS * get
    return paragraph(
        f"A get of 100 bytes takes {rounded(get)} ms, a put {rounded(put)} ms, and loading and "
        f"saving a web session {rounded(session)} ms. A page that saves its session and reads "
        f"{PAGE_GETS} cache entries thus takes {rounded(page)} ms, so one core of node CPU time "
        f"serves about {round(1000 / page, -1):,.0f} pages per second."
    )


def scale(result: Json) -> Blocks:
    costs, engines = [], []
    for rocksdb, sqlite in zip(result["rings"][::2], result["rings"][1::2], strict=True):
        keys = f"{rocksdb['keys']:,}"
        cpu = " / ".join(rounded(rocksdb[kind]["cpu_us_nodes"]) for kind in ("put", "get"))
        costs.append([keys, f"{cpu} µs", f"{rocksdb['memory_mb']:,.0f} MB"])
        ratios = [sqlite[kind]["ops_s"] / rocksdb[kind]["ops_s"] for kind in ("put", "get")]
        ratios.append(sqlite["memory_mb"] / rocksdb["memory_mb"])
        engines.append([keys, *(f"{ratio:.2f}" for ratio in ratios)])
    return {
        "scaling": table(["keys", "CPU per put / get", "memory"], costs),
        "engines": table(["keys", "put throughput", "get throughput", "memory"], engines),
    }


def growth(result: Json) -> Blocks:
    smallest, largest = result["rings"]
    puts, gets = (ratio_and_range(largest["growth"][kind]) for kind in ("put", "get"))
    sentence = (
        f"With each node limited to {result['config']['cap']:.0%} of a core, {largest['nodes']} "
        f"nodes serve {puts} times the puts of {smallest['nodes']} nodes, and {gets} times the "
        "gets."
    )
    return {"growth": paragraph(sentence)}


def soak(*results: Json) -> Blocks:
    columns = [_soak_column(result) for result in results]
    sizes = [f"{x['config']['keys']:,} keys of {x['config']['size']} B" for x in results]
    rows = [[name, *(column[name] for column in columns)] for name in columns[0]]
    return {"soak": table(["measurement", *sizes], rows)}


def _soak_column(result: Json) -> dict[str, str]:
    costs, outage = result["costs"], result["outage"]
    memory_mb = median(sample["memory_mb"] for sample in last_quarter(result))
    disk_mb = max(sample["disk_mb"] for sample in result["samples"])
    caught_up = "after the run"
    if "caught_up_s" in outage:
        caught_up = f"{rounded(outage['caught_up_s'] - outage['restarted_s'])} s"
    return {
        "CPU per call, all nodes": f"{rounded(costs['last_quarter_call_us'] / 1000)} ms",
        "CPU to clear 100 keys": f"{rounded(costs['quiet_clear_ms'])} ms",
        "memory per node": f"{memory_mb:,.0f} MB",
        "disk per node, peak": f"{disk_mb / 1000:.1f} GB",
        "serving after SIGKILL": f"{rounded(outage['start_s'])} s",
        "caught up": caught_up,
    }


def long_soak(result: Json) -> Blocks:
    def spread(values: list[float], unit: str = "") -> str:
        return f"{median(values):,.0f}{unit} ({min(values):,.0f}-{max(values):,.0f})"

    halves = second_half(result["samples"])
    resources = {
        "memory, largest node": ("memory_mb", " MB"),
        "descriptors, largest node": ("descriptors", ""),
        "disk use, largest node": ("disk_mb", " MB"),
        "tombstones, all nodes": ("tombstones", ""),
    }
    rows = [
        [label, *(spread([sample[name] for sample in half], unit) for half in halves)]
        for label, (name, unit) in resources.items()
    ]
    latencies = [[each["p99_ms"] for each in half] for half in second_half(result["series"])]
    rows.append(["p99", *(spread(values, " ms") for values in latencies)])
    tasks = [
        f"The {task['what']} took {task['ended_s'] - task['began_s']:,.0f} s, with a p99 of "
        f"{rounded(task['calls']['p99_ms'])} ms."
        for task in result["maintenance"]
    ]
    calls = result["calls"]
    failed = f"Of {calls['ok'] + calls['failed']:,} calls, {calls['failed']:,} failed."
    return {
        "long-soak": table(["measurement", "third quarter", "last quarter"], rows),
        "maintenance": paragraph(" ".join([*tasks, failed])),
    }


def failures(run: Json, outage: Json) -> Blocks:
    def counts(phase: Json) -> list[str]:
        total = phase["ok"] + phase["failed"]
        return [f"{phase['failed']:,} of {total:,}", f"{rounded(phase['p99_ms'])} ms"]

    calls, config = run["median"]["all"], outage["config"]
    p99 = latency(calls, rate_and_latencies(calls), "response.p99_ms")
    rows = [
        [
            f"the primary is killed, at {run['config']['rate']:,.0f} calls/s",
            f"{failed_of(calls):,} of {calls['due']:,}",
            f"{p99} ms",
        ],
        [
            f"one of {config['nodes']} nodes is down, at {config['rate']:,.0f} calls/s",
            *counts(outage["dead"]),
        ],
        ["network partitions of that ring, with writes on both sides", *counts(outage["cut"])],
    ]
    healed = f"Replicas converged within {max(outage['heals_s']):g} s after each network partition."
    return {"failures": table(["scenario", "failed calls", "p99"], rows), "convergence": healed}


def slow_member(slow: Json, majority_down: Json) -> Blocks:
    def cell(phase: Json) -> str:
        failed = phase["failed"] / (phase["ok"] + phase["failed"])
        if failed >= 0.01:  # the p99 is then the timeout
            return f"{failed:.0%} of calls failed"
        return f"{'<1% of' if failed else 'no'} calls failed, p99 {rounded(phase['p99_ms'])} ms"

    def cells(result: Json, role: str) -> list[str]:
        phases = {row["store"]: row["faulty"] for row in result["rows"] if row["role"] == role}
        return [cell(phases[store]) for store in COMPARED]

    rows = [
        ["a follower's disk is slow", *cells(slow, "follower")],
        ["the leader's disk is slow (dynamo: the primary's)", *cells(slow, "leader")],
        ["two of the three servers are unreachable", *cells(majority_down, "both followers")],
    ]
    names = ["fault", *(STORES[store] for store in COMPARED)]
    return {"slow-member": table(names, rows), "faults": table(names, rows[1:])}


def sites(result: Json) -> Blocks:
    calls, rows = ("get", "put", "modify"), []
    for phase, label in {"connected": "connected", "cut off": "cut", "healed": "healed"}.items():
        both = [row for row in result["latency"] if row["phase"] == phase]
        slower = [
            [max(x[name][call] for x in both) for name in ("p50_ms", "p99_ms")] for call in calls
        ]
        failed = sum(sum(row["errors"].values()) for row in both)
        rows.append([label, *(_p50_and_p99(*times) for times in slower), f"{failed:,}"])
    (traffic,) = result["traffic"]
    sentence = (
        f"Adding the second site to {traffic['data_bytes'] / 1e6:,.0f} MB of data sent "
        f"{traffic['link_bytes'] / 1e6:,.0f} MB in {traffic['seconds']:.0f} s."
    )
    names = ["link", "get", "put", "`modify`", "failed calls"]
    return {"sites": table(names, rows), "site-traffic": sentence}


def scatter(result: Json) -> Blocks:
    rows = [
        [
            str(ring["width"] or "no limit"),
            " / ".join(
                rounded(median(turn[name] for turn in ring["puts"]))
                for name in ("cpu_us_nodes", "cpu_us_busiest")
            )
            + " µs",
            f"{ring['loss_chance']:.1%}",
            f"{rounded(100 * ring['mean_loss'])}%",
        ]
        for ring in result["rings"]
    ]
    names = ["width", "CPU per put, all nodes / busiest"]
    names += ["chance that losing three nodes loses data", "share of keys then lost"]
    return {"scatter": table(names, rows)}


def gateway(result: Json) -> Blocks:
    cells = {(x["operation"], x["contender"], x["in_flight"]): x for x in result["cells"]}
    rows = []
    for operation in ("get", "set"):
        for contender, name in CONTENDERS.items():
            single, loaded = (cells[operation, contender, count] for count in (1, IN_FLIGHT))
            cpu_us = [loaded["server_us"] or loaded["client_us"], loaded["nodes_us"]]
            rows.append(
                [
                    f"{operation}, {name}",
                    _p50_and_p99(single["p50_ms"], single["p99_ms"]),
                    digits(loaded["requests_s"]),
                    " / ".join(rounded(us) if us else "–" for us in cpu_us) + " µs",
                ]
            )
    batches = digits(cells["batch", "http", IN_FLIGHT]["requests_s"])
    return {
        "gateway": table(["request", "p50 / p99", "requests/s", "CPU of server / nodes"], rows),
        "batches": f"Over HTTP, one worker also serves {batches} batches of 100 gets a second.",
    }
