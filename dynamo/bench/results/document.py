"""Builds result documents, which record the machine and versions along with the measurements."""

from __future__ import annotations

import os
import platform
import re
from contextlib import suppress
from dataclasses import asdict
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any

import dynamo
from dynamo.bench.results.summary import Json, combine
from dynamo.bench.workloads.definition import Workload

FORMAT = 2  # in format 1, latencies excluded failed operations


def versions(*packages: str) -> dict[str, str]:
    installed = dict.fromkeys(packages, "missing")
    for name in packages:
        with suppress(PackageNotFoundError):
            installed[name] = version(name)
    return installed


def conditions() -> Json:
    cpu = platform.machine()
    with suppress(OSError, IndexError):
        cpu = re.findall(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())[0]
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    machine = {
        "cpu": cpu,
        "cores": os.process_cpu_count(),
        "memory_gib": round(memory / 2**30, 1),
        "system": f"{platform.system()} {platform.release()}",
        "load_before": [round(load, 2) for load in os.getloadavg()],
    }
    own = {"python": platform.python_version(), "dynamo": dynamo.__version__}
    return {"machine": machine, "versions": own | versions("pyzmq", "msgspec", "mmh3", "rocksdict")}


def heading(result: Json) -> str:
    """Describe the conditions in one line."""
    machine, installed = result["machine"], result["versions"]
    code = f"commit {result['commit']}" if "commit" in result else f"dynamo {installed['dynamo']}"
    return (
        f"{machine['cpu']}, {machine['cores']} cores, load {machine['load_before'][0]}, "
        f"Python {installed['python']}, {code}"
    )


def document(kind: str, config: Any, **content: object) -> Json:
    """Return a result. `config` is the dataclass that configured the benchmark."""
    settings = {name: value for name, value in asdict(config).items() if name != "log"}
    head = {"bench": kind, "format": FORMAT, **conditions(), "config": settings}
    return head | {"good": True, "valid": True} | content


def run_document(config: object, workload: Workload, repeats: list[Json], about: str) -> Json:
    """Return the result of one or more checked repeats of a workload."""
    return document(
        "run",
        config,
        about=about,
        workload=workload.to_json(),
        repeats=repeats,
        median=combine(repeats),
        good=all(each["check"]["good"] for each in repeats),
        valid=all(each["harness"]["valid"] for each in repeats),
    )
