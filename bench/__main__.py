"""`python -m bench`: run a suite, then show and save its result."""

from __future__ import annotations

import json
import os
import sys
from argparse import Namespace
from pathlib import Path

from bench import arguments, listing
from bench.backups import suite as backups
from bench.common import machine
from bench.compare import suite as compare
from bench.faults import bad_node, outage, overload, rebuild, reunion, slow_scans
from bench.features import suite as features
from bench.gateway import suite as gateway
from bench.large import suite as large
from bench.load import hot_keys, quick, run, sweep
from bench.manual import suite as manual
from bench.micro import client_overhead, components
from bench.peers import cold_reads, slow_disk, slow_member
from bench.peers import suite as peers
from bench.results import charts, files, recount
from bench.scale import growth, scatter
from bench.scale import suite as scale
from bench.sites import drain
from bench.sites import suite as sites
from bench.soak import ratios
from bench.soak import suite as soak
from dynamo import DynamoError
from dynamo.bench.engine.pool import Progress, WorkerFailed
from dynamo.bench.results import hdr, oplog, page
from dynamo.bench.results.report import Report, run_report
from dynamo.bench.results.summary import Json
from dynamo.bench.workloads.files import load
from dynamo.bench.workloads.values import CorruptValue
from dynamo.cli import benchview
from dynamo.demo.signals import StopSignals

OK, FAILED, USAGE, NOT_VALID = 0, 1, 2, 5
# Each suite has a `Config` dataclass, `run(config, progress)` and `report(result)`.
SUITES = {
    "growth": growth,  # `scale --cap`
    "compare": compare, "peers": peers, "scale": scale, "micro": components,
    "toll": client_overhead, "outage": outage, "overload": overload, "reunion": reunion,
    "hot": hot_keys, "sites": sites, "scatter": scatter, "bad-node": bad_node,
    "slow-member": slow_member, "drain": drain, "soak": soak, "soak-ratios": ratios,
    "large": large, "cold-reads": cold_reads,
    "slow-scans": slow_scans, "gateway": gateway, "backups": backups, "rebuild": rebuild,
    "features": features,
}  # fmt: skip
LOGGED = ("run", "sweep", "peers", "outage")  # with --out, these log every operation


def main(argv: list[str] | None = None) -> int:
    options = arguments.parse(argv)
    commands = {"list": _list, "manual": _manual, "report": _report, "verify": _verify}
    command = commands.get(options.command, _measure)
    try:
        if getattr(options, "slow_disk", False):
            slow_disk.restart(sys.argv[1:] if argv is None else argv)
        with StopSignals():
            return command(options)
    except CorruptValue as error:
        print(f"FAIL: wrong data: {error}", file=sys.stderr)
        return FAILED
    except (ValueError, WorkerFailed, DynamoError) as error:
        print(f"error: {error}", file=sys.stderr)
        return USAGE if isinstance(error, ValueError | WorkerFailed) else FAILED
    except KeyboardInterrupt:
        print("Interrupted.", file=sys.stderr)
        return 130
    except BrokenPipeError:  # as in `python -m bench list | head`
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return OK


def _measure(options: Namespace) -> int:
    out = getattr(options, "out", None)
    if getattr(options, "workload", None) or options.command == "peers":
        hdr.require("hdrh")
    if out:
        hdr.require("hdrh", "matplotlib")
        if options.command in LOGGED:
            options.log = str(out / oplog.FOLDER)
            oplog.clear(out / oplog.FOLDER)
    if os.environ.get("DYNAMO_URL") and options.command != "micro":
        print(
            "DYNAMO_URL is ignored: `python -m bench` starts its own ring. To measure a running "
            "ring, use `dynamo bench`.",
            file=sys.stderr,
        )
    before = machine.Usage.now()
    with benchview.progress(options.json) as progress:
        result = _run(options, progress)
    result["cpu"] = {"others_busy": machine.Usage.now().since(before).others_busy}
    for each in (result, *files.flatten([result])):
        each["commit"] = machine.commit()
    if out:
        paths = [page.save(result, out), *_write_page([result], out, options.png)]
        print(*paths, sep="\n", file=sys.stderr)
    if options.json:
        print(json.dumps(result, indent=2))
    else:
        _print([result])
    codes = {_exit_code(each) for each in files.flatten([result])}
    return FAILED if FAILED in codes else max(codes)


def _exit_code(result: Json) -> int:
    if "verdict" in result:
        return {"pass": OK, "fail": FAILED, "inconclusive": NOT_VALID}[result["verdict"]]
    return FAILED if not result["good"] else OK if result["valid"] else NOT_VALID


def _run(options: Namespace, progress: Progress) -> Json:
    if suite := SUITES.get("growth" if getattr(options, "cap", None) else options.command):
        return suite.run(arguments.config(suite.Config, options), progress)
    if options.workload is None:
        by_count = {"seconds": None} if options.ops else {}
        return quick.run(arguments.config(quick.Config, options, **by_count), progress)
    workload = load(options.workload).changed(options.keys, options.size)
    if options.command == "sweep":
        rates = sweep.rates(options.low, options.high, options.steps)
        return sweep.run(arguments.setup(options), workload, rates, progress)
    return run.run_levels(arguments.setup(options), workload, options.levels, progress)


def report_of(result: Json) -> Report:
    if result["bench"] == "run":
        return run_report(result) if "workload" in result else quick.report(result)
    return (SUITES | {"sweep": sweep})[result["bench"]].report(result)


def _print(results: list[Json]) -> None:
    for number, result in enumerate(files.flatten(results)):
        print(end="\n" if number else "")
        benchview.print_report(report_of(result))


def _write_page(results: list[Json], folder: Path, png: bool) -> list[Path]:
    results = files.flatten(results)
    sections = zip(results, map(report_of, results), charts.of_results(results), strict=True)
    return page.write(list(sections), folder, png)


def _manual(options: Namespace) -> int:
    hdr.require("hdrh", "matplotlib")
    outcome = manual.run(options.out.resolve(), options.only or (), options.fast, options.partial)
    return FAILED if outcome.failures else NOT_VALID if outcome.warnings else OK


def _report(options: Namespace) -> int:
    results = [files.read(path) for path in options.files]
    _print(results)
    hdr.require("hdrh", "matplotlib")
    print(*_write_page(results, options.out, options.png), sep="\n")
    return OK


def _verify(options: Namespace) -> int:
    results = {}
    for path in options.files:
        good, table = recount.verify(files.read(path), files.locate(path).parent / oplog.FOLDER)
        results[path] = {"good": good, "lines": table.rows}
        if not options.json:
            text = f"{path}: the results {'match' if good else 'DO NOT match'} the log within 1%."
            benchview.print_report(Report(path, [(good, text)], [table], []))
    if options.json:
        print(json.dumps(results, indent=2))
    return OK if all(each["good"] for each in results.values()) else FAILED


def _list(options: Namespace) -> int:
    print(json.dumps(listing.everything(), indent=2) if options.json else listing.text())
    return OK


if __name__ == "__main__":
    sys.exit(main())
