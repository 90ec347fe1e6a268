"""`dynamo bench`: test a ring against a throughput and latency goal."""

from __future__ import annotations

import os
import re
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from pathlib import Path

import click

import dynamo
from dynamo.admin import suggest
from dynamo.admin.connection import AdminConnection, Topology
from dynamo.admin.output_files import check_output
from dynamo.admin.survey import Survey
from dynamo.bench import goal
from dynamo.bench.engine.loops import OPS_MAX
from dynamo.bench.engine.pool import WorkerFailed
from dynamo.bench.engine.worker import LoadSettings
from dynamo.bench.results import hdr, oplog, page, plots
from dynamo.bench.results.report import run_report
from dynamo.bench.results.summary import Json
from dynamo.bench.target import PRODUCTION, Benchmark
from dynamo.bench.workloads import files
from dynamo.bench.workloads.definition import Workload
from dynamo.bench.workloads.values import CorruptValue
from dynamo.cli import benchview
from dynamo.cli.common import exits
from dynamo.cli.common.changing import ALLOW_OVERWRITE, confirm
from dynamo.cli.common.shared import DURATION, Shell, command
from dynamo.client.formatting import duration_text, escaped, plural
from dynamo.core.base import reports
from dynamo.core.quorum.levels import resolve_level
from dynamo.demo.signals import StopSignals
from dynamo.operations.bulk.formats import DataFileError, ReadOptions

EXITS = {goal.PASS: exits.OK, goal.FAIL: exits.FAILED, goal.INCONCLUSIVE: exits.UNHEALTHY}
KEYS = 1_000  # for built-in workloads, as in YCSB's files; keeps loading and cleanup short
SECONDS_MAX, TIMEOUT_MAX_S = 3_600, 10.0
_SIZE = r"([0-9]{1,9}) ?(?:([km])i?)?b?"
_UNITS = {None: 1, "k": 1 << 10, "m": 1 << 20}


@command(
    examples="""
    dynamo bench --rate 2000 --p99 20ms     does the ring meet this goal?
    dynamo bench --p99 20ms                 find the highest rate that does
    dynamo bench workloads/workloadb        run a YCSB property file
    dynamo bench b --records orders.csv     use your own records as values
    """,
    common_help={
        "url": "Ring to test. Default: DYNAMO_URL, or else a temporary ring.",
        "timeout": "Timeout of each operation. Default: 1s, or twice --p99 if that is longer.",
    },
)
@click.argument("name", metavar="[WORKLOAD]", default="a")
@click.option("--rate", type=float, metavar="N", help="Operations per second. Default: search.")
@click.option("--p99", default="50ms", metavar="TIME", help="Latency goal. Default: 50ms.")
@click.option("--seconds", type=DURATION, metavar="N", help="Run time. Default: 10; 5 in a search.")
@click.option("--keys", type=int, metavar="N", help="Keys to load. Default: 1,000, or the file's.")
@click.option("--size", metavar="BYTES", help="Value size or range, such as 8, 4k or 100-2k.")
@click.option("--records", metavar="FILE", help="Use JSON Lines or CSV records as values.")
@click.option("--encoding", metavar="NAME", help="Encoding of --records, if it is not Unicode.")
@click.option("--delimiter", metavar="CHAR", help="CSV cell separator. Default: detected.")
@click.option("--header-line", type=click.IntRange(min=1), metavar="N", help="CSV header line.")
@click.option(
    "--processes", type=click.IntRange(1, 64), metavar="N",
    help="Load generator processes. Default: half the cores, up to 4.",
)  # fmt: skip
@click.option(
    "--out",
    type=Path,
    metavar="DIR",
    help="Save the result and a report with plots. Requires dynamo-ring[bench].",
)
@ALLOW_OVERWRITE
@click.option("--yes", "-y", is_flag=True, help="Skip the confirmation prompts.")
def bench(
    shell: Shell, name: str, rate: float | None, p99: str, seconds: float | None,
    keys: int | None, size: str | None, records: str | None, processes: int | None,
    out: Path | None, yes: bool, encoding: str | None, delimiter: str | None,
    header_line: int | None,
) -> int:  # fmt: skip
    """Test a ring against a throughput and latency goal.

    The goal is met if 99% of each operation type succeed within --p99. The exit code is 0 if it is
    met, 1 if it is not, and 5 if the load generator was too slow to tell.

    The benchmark writes only to a new bucket and deletes its keys afterwards. Without --url or
    DYNAMO_URL, it starts a temporary ring.

    WORKLOAD is a YCSB property file, a .toml file or a built-in name: a to f (YCSB), get, get-any,
    put, cart, counter, hot-key or large-value. The default, a, is half reads and half updates.
    """
    try:
        settings = _settings(shell, rate, p99, seconds, processes)
        workload = _workload(name, keys, size)
        if delimiter is not None and (len(delimiter) != 1 or delimiter in '"\r\n'):
            raise ValueError("--delimiter must be one character other than a quote")
        reading = ReadOptions(encoding=encoding, delimiter=delimiter, header_line=header_line)
        if records is not None:
            if size is not None:
                raise ValueError("--size cannot be used with --records")
            workload = files.with_records(workload, records, reading)
        elif reading != ReadOptions():
            raise ValueError("the file format options need --records")
        if out:
            hdr.require("hdrh", "matplotlib")
    except (ValueError, OSError, DataFileError) as error:
        raise click.UsageError(str(error)) from None
    for warning in workload.warnings:
        shell.warn(warning)
    for file in [out / page.RESULT_FILE, out / page.REPORT_FILE] if out else ():
        check_output(file, shell.accept_risk)
    settings = replace(settings, log=str(out / oplog.FOLDER) if out else "")
    try:
        if url := shell.connection.resolved_url() or os.environ.get("DYNAMO_URL"):
            result = _on_existing_ring(shell, url, workload, settings, yes)
        else:
            result = _on_temporary_ring(shell, workload, settings)
    except (WorkerFailed, CorruptValue) as error:
        raise dynamo.DynamoError(f"the benchmark was aborted: {error}") from None
    report = run_report(result)
    if shell.json:
        shell.emit(result)
    else:
        shell.notify("")
        benchview.print_report(report)
    if out:
        page.save(result, out)
        shell.notify(f"Report: {page.write([(result, report, plots.of_run(result))], out)[0]}")
    return EXITS[result["verdict"]]


def _settings(
    shell: Shell, rate: float | None, p99: str, seconds: float | None, processes: int | None
) -> LoadSettings:
    if shell.url == "":
        raise ValueError("--url is empty")
    p99_s, seconds = DURATION.convert(p99, None, None), seconds or (10.0 if rate else 5.0)
    if not p99[-1].isalpha() or p99_s > TIMEOUT_MAX_S:
        raise ValueError(
            f"--p99 needs a unit and can be up to {TIMEOUT_MAX_S:g}s, as in --p99 20ms"
        )
    if not 0.1 <= seconds <= SECONDS_MAX:
        raise ValueError(f"--seconds must be from 0.1 to {SECONDS_MAX:,}")
    if rate is not None and not 0 < rate * (seconds + 1) <= 0.99 * OPS_MAX:
        raise ValueError(
            f"--rate must be positive, and a run must have under {OPS_MAX:,} operations"
        )
    timeout_s = shell.timeout or max(shell.connection.options().timeout_ms / 1000, 2 * p99_s)
    return LoadSettings(
        rate=rate or 0.0,
        seconds=seconds,
        warm_up_s=min(1.0, seconds),
        processes=processes or max(1, min(4, (os.process_cpu_count() or 1) // 2)),
        timeout_s=min(timeout_s, TIMEOUT_MAX_S),
        p99_s=p99_s,
    )


def _workload(name: str, keys: int | None, size: str | None) -> Workload:
    workload = files.load(name)
    if keys is None and name in files.names():
        keys = min(KEYS, workload.count)
    if size is None:
        return workload.changed(keys, None)
    if workload.adds:
        raise ValueError(f"--size does not apply to workload {name}, which builds its own values")
    match = re.fullmatch(rf"{_SIZE}(?:(?:-|\.\.){_SIZE})?", size.lower())
    if not match or (match[3] and not int(match[3])):
        raise ValueError(f"--size {size!r} is not a size or a range, such as 8, 4k or 100-2k")
    return workload.changed(keys, *(int(match[i] or 0) * _UNITS[match[i + 1]] for i in (1, 3)))


def _on_temporary_ring(shell: Shell, workload: Workload, settings: LoadSettings) -> Json:
    about = "a temporary ring of 3 nodes on this machine, with production defaults"
    shell.notify(f"Neither --url nor DYNAMO_URL is set. Starting {about}.")
    with StopSignals() as stop_signals, ExitStack() as stack:
        with stop_signals.deferred():
            ring = stack.enter_context(dynamo.local(nodes=3, **PRODUCTION))
        stack.callback(stop_signals.closing)
        with closing(AdminConnection(ring.url, None)) as connection:
            conditions = _ring_conditions(connection, connection.ring(), workload)
        with benchview.progress(shell.json) as progress:
            result = Benchmark(ring.url, workload, settings).run(about, progress)
        return result | {"ring": conditions}


def _on_existing_ring(
    shell: Shell, url: str, workload: Workload, settings: LoadSettings, yes: bool
) -> Json:
    ring, benchmark = (
        shell.connection.ring(),
        Benchmark(url, workload, settings, shell.connection.options().key),
    )
    about = f"ring {ring.cluster!r} ({plural(len(ring.nodes), 'node')}) at {url}"
    load = f"send {settings.rate:,.7g} ops/s for {settings.seconds:g} s"
    first = "use" if workload.adds else f"load {workload.count:,} keys into"
    then = load if settings.rate else "raise the rate until the ring misses the goal"
    plan = f"This will {first} the new bucket {benchmark.bucket} of {about}, then {then}."
    shell.notify(escaped(plan))
    confirm(shell, "yes", yes, "The benchmark can slow down other clients")
    conditions = _ring_conditions(shell.connection, ring, workload)
    with StopSignals() as stop_signals, benchview.progress(shell.json) as progress:
        try:
            result = benchmark.run(about, progress)
        finally:
            with stop_signals.deferred():
                problem = benchmark.clean_up(progress)
            if problem:
                clear = suggest.command("bucket clear", benchmark.bucket)
                shell.warn(
                    f"Cleanup is incomplete: {problem}. The remaining keys expire within "
                    f"{duration_text(benchmark.ttl_s)}. To delete them sooner: {clear}"
                )
    notes = [] if problem else [f"Cleanup: deleted all keys in bucket {benchmark.bucket}."]
    return result | {"ring": conditions, "cleaned_up": not problem, "notes": notes}


def _ring_conditions(connection: AdminConnection, ring: Topology, workload: Workload) -> Json:
    """Return the quorums that the load uses, and each node's settings. None means unknown."""
    options, survey = connection.options(), Survey(ring, {})
    with suppress(dynamo.AccessDenied):
        survey = Survey(ring, connection.query(reports.STATUS, ring.nodes))
    site = next((site for site in ring.sites if site.name == options.site), None)
    n = ring.of_site(site).n if site else ring.n
    nodes = {}
    for name in ring.nodes:
        reply = survey.replies.get(name)
        build = reply and reply.get("build")
        nodes[name] = {
            "durability": reply and reply.get("durability"),
            "engine": reply and reply.get("engine"),
            "python": reply and reply.get("python"),
            "version": survey.version(name),
            "compiled": build.endswith("-compiled") if build else None,
        }
    return {
        "n": n,
        "r": 1 if workload.any_replica else resolve_level(options.r, ring.r, n),
        "w": resolve_level(options.w, ring.w, n),
        "durable": options.durable,
        "nodes": nodes,
    }
