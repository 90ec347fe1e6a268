"""The JSON reference matches what the commands print, and the generated pages are current."""

from __future__ import annotations

import ast
import json
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import click
import pytest

from dynamo.admin.health.checks import CHECKS
from dynamo.admin.progress import wait_until
from dynamo.cli.common import exits
from dynamo.cli.main import main
from tests.support import ROOT
from tests.support.commands import Out
from tests.support.docs import json_fields
from tests.support.docs.pages import DOCS
from tests.support.plugins.ports import port_ranges
from tests.tools import command_reference
from tests.tools.command_reference import all_commands, json_commands, results

pytestmark = pytest.mark.thorough

# Objects and fields that `test_real_output_matches_the_reference` does not see, with the reason.
NOT_SEEN = {
    r"Demo\w*\..*": "tests/demo/test_demo.py checks them",
    r"(Hosts\w+|DependencyChange)\..*": "tests/deploy/test_hosts_steps.py checks them",
    r"(CorruptKey|UnreadableRange|StoredKey)\..*": "they need a corrupt disk",
    r"Loss\.estimate": "it needs a corrupt disk",
    r"Duplicate\..*": "they need a duplicate process",
    r"LostLog\..*": "they need a deleted log; see tests/embedded/test_lost_log.py",
    r"ReturnedNode\..*": "they need a removed node that is running",
    r"(TimeSeries|OperationSeries)\..*|Measurement\.(series|log)": "plots take too long",
    r"ImportSummary\.(resume|not_restored)": "they need an interrupted or outdated import",
    r"(RedisImport|SkippedRedisKeys)\..*": "tests/operations/bulk/test_import_redis.py checks them",
    r"(Listing|ExportSummary)\.missing": "they need most replicas of a partition to be down",
    r"(BackupManifest|NodeBackup|Restore)\.restored_ms": "it needs a backup of a restored node",
    r"ExportEnd\.(prefix|incomplete)|ExportSummary\.gaps": "test_export_checks.py covers them",
    r"(EmptyPlan|NodeDrained|ConfigCreated|Task)\.warnings": "they need an unsafe layout or drain",
    r"ExportedKey\.identical": "it needs a put that is repeated during a failure",
}


@pytest.mark.parametrize("page", command_reference.PAGES, ids=lambda page: page.name)
def test_a_generated_page_is_current(page: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "40")
    assert page.read_text("utf-8") == command_reference.PAGES[page](), (
        "python -m tests.tools.command_reference"
    )


def test_every_command_and_option_is_described() -> None:
    page = command_reference.commands_page()
    common = page.partition("## Common options")[2].partition("\n## ")[0]
    for path, command in all_commands().items():
        assert command.help, path
        section = page.partition(f"# {path}\n")[2].partition("\n#")[0]
        for option in command.params:
            if isinstance(option, click.Option) and not option.hidden:
                assert option.help, (path, option.name)
                for name in (*option.opts, *option.secondary_opts):
                    assert re.search(rf"[` ]{name}[`, ]", section), (path, name)
                    assert re.search(rf"\n\| `[^`]*{name}\b", section + common), (path, name)


def test_the_conventions_explain_every_exit_code() -> None:
    explained = re.findall(r"\n\| (\d+) \|", (DOCS / "reference/cli.md").read_text("utf-8"))
    codes = [code for name, code in vars(exits).items() if name.isupper() and type(code) is int]
    assert [*map(int, explained)] == sorted(codes)


def test_every_json_command_has_a_documented_result() -> None:
    documented = {path for each in json_fields.objects().values() for path in each.commands}
    assert documented == {*json_commands()}


def test_the_reference_gives_the_label_of_each_check() -> None:
    meaning = json_fields.objects()["Doctor"].fields["checks"].meaning
    labels = {check.name: check.label for check in CHECKS if check.name != check.label}
    assert dict(re.findall(r"`(\w+)` is ([\w-]+)", meaning)) == labels


@pytest.mark.parametrize(
    ("value", "problem"),
    [
        ({"key": "k", "ttl": 1, "new": 1}, r"does not document \['new'\]"),
        ({"key": "k"}, r"lacks \['ttl'\]"),
        ({"key": "k", "ttl": True}, r"\.ttl: True is not float"),
        ({"key": {"b64": 7}, "ttl": None}, r"\.key\.b64: 7 is not str"),
    ],
)
def test_output_that_differs_from_the_reference_is_rejected(value: Any, problem: str) -> None:
    with pytest.raises(ValueError, match=problem):
        json_fields.check(value, "Expiry")


def printed_names(source: str) -> Iterator[str]:
    """Yield the constant keys of the dicts that a module prints or builds for JSON output."""
    for node in ast.walk(ast.parse(source)):
        called = getattr(node.func, "attr", "") if isinstance(node, ast.Call) else ""
        builds_json = isinstance(node, ast.FunctionDef) and node.name.endswith("_json")
        if builds_json or called in ("emit", "print_result", "fail"):
            for inner in ast.walk(node):
                keys = inner.keys if isinstance(inner, ast.Dict) else ()
                yield from (key.value for key in keys if isinstance(key, ast.Constant))


def test_the_source_and_the_reference_name_the_same_fields() -> None:
    """This also covers the branches that the test against a ring does not reach."""
    fields = [item for each in json_fields.objects().values() for item in each.fields.items()]
    sources = {path: path.read_text("utf-8") for path in (ROOT / "dynamo").rglob("*.py")}
    printed = {
        name
        for path, source in sources.items()
        if path.relative_to(ROOT).parts[1] in ("cli", "admin")
        for name in printed_names(source)
    }
    assert len(printed) > 100
    assert printed - {name for name, _ in fields} == set()
    words = {*re.findall(r"\w+", "".join(sources.values()))}
    assert {name for name, _ in fields} - words == set()


# --- real output ----------------------------------------------------------------------------------


class Session:
    """Runs commands with --json, checks their output, and records what it has seen."""

    def __init__(self, capsys: Out, processes: ExitStack) -> None:
        self._capsys = capsys
        self._processes = processes
        self._paths = sorted(json_commands(), key=len, reverse=True)
        self.results: set[tuple[str, str]] = set()
        self.fields: set[str] = set()

    def run(self, line: str, *codes: int) -> Any:
        """Run a command that must exit with one of `codes`, or 0. Return its last object."""
        code = main([*line.split(), "--json"])
        out, err = self._capsys.readouterr()
        assert code in (codes or (exits.OK,)), f"{line}: {out}{err}"
        return [self._check(line, text) for text in (out + err).splitlines()][-1]

    @contextmanager
    def _process(self, line: str) -> Iterator[subprocess.Popen[str]]:
        command = [sys.executable, "-m", "dynamo", *line.split(), "--json"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            try:
                yield process
            finally:
                process.terminate()

    def start(self, *lines: str) -> list[subprocess.Popen[str]]:
        """Start commands that keep running, and check the first line that each prints."""
        processes = [self._processes.enter_context(self._process(line)) for line in lines]
        for line, process in zip(lines, processes, strict=True):
            assert process.stdout is not None
            self._check(line, process.stdout.readline())
        return processes

    def _check(self, line: str, text: str) -> Any:
        path = next(path for path in self._paths if f"{line} ".startswith(f"{path} "))
        value, errors = json.loads(text), []
        for name in (*results(path), "Error", "Warning"):
            try:
                self.fields |= json_fields.check(value, name)
            except ValueError as error:
                errors.append(f"as {name}{error}")
            else:
                self.results.add((path, name))
                return value
        pytest.fail(f"dynamo {line} printed {text}\n" + "\n".join(errors))


def use_keys(run: Any) -> None:
    for line in (
        *("put a 1 --ttl 1h --explain", "put b64:/w== 1", "add b 1", "get a --explain", "ttl a"),
        *("touch b --ttl 1h", "ttl b64:/w==", "watch a --count 1", "put c 1", "put c 2 --blind"),
        *("put -g g int:1 1", "put -g g time:2026-12-01T09:30Z 1", "siblings c", "explain c"),
        *("scan --values", "scan --limit 1", "range g --values", "range g --start 1"),
        *("watch -g g --count 2", "top", "top --by siblings", "bucket set x --r all"),
        *("bucket show x", "bucket list", "bucket list --all", "export", "export saved.jsonl"),
        *("import saved.jsonl --dry-run", "import saved.jsonl", "export -b default"),
        *("scan --all-buckets", "put -b y ada:1 1"),
        "bucket clear --all-buckets --prefix ada: --yes",
    ):
        run(line)
    run("put c 3", exits.CONFLICT)
    run("get missing", exits.ABSENT)
    run("add b 2", exits.REFUSED)
    Path("records.jsonl").write_text('{"key": "k", "value": 1}\n' * 2 + "{\n")
    run("import records.jsonl -b x", exits.FAILED)
    for line in (
        *("resolve c --pick 1", "resolve c --pick 1", "delete -g g int:1", "bucket clear x --yes"),
        *("rollback saved.jsonl --dry-run", "rollback saved.jsonl --key a --yes"),
    ):
        run(line)
    run("bench get --rate 200 --seconds 0.5 --keys 2 --processes 1 --p99 5s --yes", 0, 1, 5)
    run("top --by requests")


def monitor(run: Any) -> None:
    for line in ("status", "ring", "ring --key a", "hints", "links", "gossip", "transfers"):
        run(line)
    for line in ("tasks", "metrics", "version", "explain a"):
        run(line)
    for line in ("health", "doctor", "repair status", "repair --dry-run", "health --without n2"):
        run(line, exits.OK, exits.UNHEALTHY)


def maintain(run: Any) -> None:
    for line in (
        *("repair", "repair pause", "repair resume", "repair accept", "ring --svg ring.svg"),
        *("repair serve-unsynced", "backup on-nodes"),
        *("backup backup --fetch", "verify backup", "secret status ring/cluster.secret"),
        *(f"secret {x} ring/cluster.secret" for x in ("install", "use --yes", "retire")),
        *("node compact n1", "node drain n1 --dry-run", "node drain n1"),
        *("node drain n1 --off", "keys new shop --allow read", "keys rotate shop", "keys list"),
        *("keys change shop --allow write", "keys rotate shop --out third.key"),
        *("keys revoke shop", "config show -c ring/n1.toml", "tasks --wait", "cluster plan"),
    ):
        run(line)
    run("config check ring/n1.toml missing.toml", exits.USAGE)
    run("quarantine --restore", exits.ABSENT)
    run("quarantine --purge", exits.ABSENT)


def stage_and_clear(run: Any) -> None:
    """Stage each kind of change. n3 must be down, and n4 must be running outside the ring."""
    for change in (
        *("join n4 --weight 2", "replace n3 n4 --force --discard --yes", "reweight n1 2"),
        *("replicas 2", "remove n3 --force --yes", "leave n2", "scatter-width 2"),
    ):
        run(f"cluster {change} --dry-run")
        run(f"cluster {change}")
        run("cluster plan", exits.OK, exits.REFUSED)
        run("cluster clear --dry-run")
        run("cluster clear")
    assert run("cluster join n1 --if-needed")["unchanged"]
    run("cluster commit --if-needed")


def change_while_a_node_is_down(run: Any) -> None:
    """Add n4 as a second site. Its transfer rate must be so low that the change cannot finish."""
    for number in range(8):
        run(f"put large{number} {'x' * 200_000}")
    run("cluster join n4 --site us")
    run("cluster replicas us=1")
    run("status")
    run("cluster commit --dry-run")
    task = run("cluster commit --yes")["task"]
    assert wait_until(lambda: any(x["transfers"] for x in run("transfers")["nodes"]), 30, 0.1)
    monitor(run)
    run(f"tasks {task}")
    run(f"tasks {task} --abort --dry-run")
    run(f"tasks {task} --abort")
    run(f"tasks {task} --resume")


def use_without_a_ring(run: Any) -> None:
    bug = "--profile short --bug nothing-superseded"
    for line in (
        *("salvage ring/n3", "salvage ring/n3 --into salvaged", "keys init secrets", "docs"),
        *("restore backup/n3 -c ring/n3.toml", "keys renew secrets/cluster.secret"),
        "keys update secrets/cluster.secret secrets/admin.key",
        "restore on-nodes/n3 -c ring/n3.toml --dry-run",
        *("docs --search ring", "completion bash"),
        *("sim coverage --count 1 --profile short", "sim shrink 2 --within 0.1 " + bug),
        "sim zoo nothing-superseded --profile short --jobs 1",
    ):
        run(line)
    campaign = "run --seeds 2 --jobs 1 --coverage "
    for line in (campaign + bug, "replay 2 " + bug, "shrink 5 --profile short"):
        run(f"sim {line}", exits.FAILED)


@pytest.mark.heavy
@pytest.mark.net
@pytest.mark.timeout(300)
@pytest.mark.skipif(not find_spec("uvicorn"), reason="needs the web extra")
def test_real_output_matches_the_reference(
    tmp_path: Path, capsys: Out, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DYNAMO_CLUSTER_PARTITIONS", "16")
    monkeypatch.setenv("DYNAMO_TUNING_SUSPICION_MS", "1500")
    client, peer = port_ranges(5)
    with ExitStack() as processes:
        session = Session(capsys, processes)
        run = session.run
        ports = f"--client-port {client} --peer-port {peer}"
        monkeypatch.setenv("DYNAMO_URL", run(f"config init ring --nodes 3 --secure {ports}")["url"])
        monkeypatch.setenv("DYNAMO_KEY", "ring/admin.key")
        for permit in Path("ring").glob("*.permit"):
            permit.unlink()
        session.start(*(f"node start -c ring/n{number}.toml" for number in (1, 2, 3)))
        run("node bootstrap -c ring/n1.toml")
        run("health --wait 60s")
        Path("tokens").touch(0o600)
        Path("tokens").write_text(f"{'t' * 32} ring/admin.key")
        gateway = "gateway --port 0 --redis-port 0 --tokens tokens --metrics 127.0.0.1:0"
        servers = "console", gateway, "gateway --port 0", "watch -g g --mark-initial"
        for process in session.start(*servers):
            process.terminate()
        use_keys(run)
        monitor(run)
        maintain(run)
        run("config init --join ring/n1.toml")
        run("config init --join ring/n1.toml --members n3")
        run("keys admit ring/n4.key")
        run("keys admit ring/n1.key ring/n4.key")
        with monkeypatch.context() as patch:
            patch.setenv("DYNAMO_NODE_METRICS", f"127.0.0.1:{client + 4}")
            patch.setenv("DYNAMO_TUNING_TRANSFER_BYTES_PER_S", "1024")
            patch.setenv("DYNAMO_TUNING_TRANSFER_ARCS", "1")
            session.start("node start -c ring/n4.toml")
        run("node stop -c ring/n3.toml")
        assert wait_until(lambda: run("status")["nodes"][2]["state"] == "down", 60, 0.1)
        run("put a 2")
        run("delete b")
        run("explain b", exits.ABSENT)
        run("node drain n3", exits.UNHEALTHY, exits.REFUSED)
        stage_and_clear(run)
        change_while_a_node_is_down(run)
    use_without_a_ring(run)

    not_run = {*json_commands()} - {path for path, _ in session.results}
    assert {path.split()[0] for path in not_run} == {"demo", "hosts"}
    documented = {
        f"{name}.{key}" for name, each in json_fields.objects().items() for key in each.fields
    }
    unseen = [x for x in documented - session.fields if not re.fullmatch("|".join(NOT_SEEN), x)]
    assert not unseen, f"documented but never printed: {sorted(unseen)}"
