"""Run a sample of mutants against the tests, and print the score and the diff of each survivor."""

from __future__ import annotations

import argparse
import fnmatch
import json
import os
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.tools.mutation import baseline, scoring
from tests.tools.mutation.mutant import Mutant, sample

TESTS = ["tests/core", "tests/client", "tests/admin"]
STATE = Path("build/mutation")
RESULTS = STATE / "results.json"


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.tools.mutation", description=__doc__)
    add = parser.add_argument
    add("names", nargs="*", help="run these mutants instead of a sample; * is a wildcard")
    add("--seed", type=int, default=0, help="selects the sample (default: 0)")
    add("--sample", type=int, default=100, help="the number of mutants (default: 100)")
    add("--survivors", action="store_true", help="rerun the survivors of the last sample")
    add("--seconds", type=float, default=30, help="CPU time of the tests of a mutant (default: 30)")
    add("--jobs", type=int, default=os.cpu_count(), help="processes (default: one for each core)")
    add("--tests", nargs="+", default=TESTS, help=f"test paths (default: {' '.join(TESTS)})")
    return parser.parse_args()


def select(available: list[str], options: argparse.Namespace) -> list[str]:
    patterns = options.names
    if options.survivors:
        if not RESULTS.exists():
            sys.exit("--survivors needs the results of a sample. Run one first.")
        statuses = json.loads(RESULTS.read_text())
        patterns = [name for name, status in statuses.items() if status in scoring.UNDETECTED]
    elif not patterns:
        return sample(available, options.seed, options.sample)
    matches = {pattern: fnmatch.filter(available, pattern) for pattern in patterns}
    if unknown := [pattern for pattern, names in matches.items() if not names]:
        sys.exit(f"No mutant matches {', '.join(unknown)}.")
    return list(dict.fromkeys(name for names in matches.values() for name in names))


class MutationRun:
    """A pytest plugin that replaces the test loop."""

    def __init__(self, mutants: list[Mutant], functions: list[str], options: argparse.Namespace):
        self.mutants, self.functions, self.options = mutants, functions, options
        self.results: list[scoring.Result] = []

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed or not session.items:
            pytest.exit("The tests could not be collected.", 2)
        jobs = self.options.jobs
        try:
            tests = baseline.measure(session.items, self.functions, STATE / "baseline", jobs)
        except baseline.BaselineFailed as error:
            pytest.exit(str(error), 1)
        seconds = sum(test.seconds for test in tests)
        print(f"{len(tests)} of {len(session.items)} tests count, and take {seconds:.0f} s")
        for result in scoring.run_mutants(self.mutants, tests, self.options.seconds, jobs):
            self.results.append(result)
            progress = f"{len(self.results)}/{len(self.mutants)}"
            print(f"{progress} {result.status} {result.mutant.name}: {result.detail}", flush=True)
        return True


def main() -> int:
    options = parse_arguments()
    if find_spec("mutmut") is None:
        sys.exit("A mutation run needs mutmut: pip install -e '.[mutation]'")
    from tests.tools.mutation.catalog import Catalog, build_mutant

    print("Generating mutants", flush=True)
    catalog = Catalog(STATE / "catalog")
    mutants = [build_mutant(name) for name in select(catalog.names(), options)]
    print(f"Selected {len(mutants)} of {len(catalog.names())} mutants", flush=True)
    run = MutationRun(mutants, list(catalog.functions), options)
    arguments = ["-qq", "--capture=sys", "--tb=short", "-m", "not slow and not net"]
    if exit_code := pytest.main([*arguments, *options.tests], plugins=[run]):
        return exit_code
    print(f"\n{scoring.report(run.results)}")
    if not options.names and not options.survivors:
        RESULTS.write_text(json.dumps({x.mutant.name: x.status for x in run.results}, indent=1))
    return 0


if __name__ == "__main__":
    sys.exit(main())
