"""Commands refuse lasting harm, and report a risk before they take it."""
# ruff: noqa: F811 - the `ring` fixture

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

import dynamo
import dynamo.admin
from dynamo.admin.progress import wait_until
from dynamo.admin.transport import AdminTransport
from dynamo.cli.common.exits import OK, REFUSED, UNHEALTHY, USAGE
from tests.support.rings.processes.operator_ring import DATA, ring, run, succeed  # noqa: F401

pytestmark = [pytest.mark.net, pytest.mark.thorough]


def files() -> dict[Path, bytes]:
    return {x: x.read_bytes() for x in [*Path().glob("*"), *Path().glob("*/*")] if is_kept(x)}


def is_kept(file: Path) -> bool:
    return file.is_file() and file.suffix not in (".log", ".seeds")


def assert_refused(line: str, reason: str) -> None:
    outcome = run(line)
    assert outcome.code == REFUSED, outcome
    assert reason in outcome.err


def assert_asks(line: str, effect: str) -> None:
    outcome = run(line, typed="no")
    assert (outcome.code, outcome.has_asked) == (REFUSED, True), outcome
    assert effect in outcome.err


def publics(name: str) -> list[str]:
    keys = json.loads(succeed("keys list --json").out)["keys"]
    return next(key["publics"] for key in keys if key["name"] == name)


def publics_in(*names: str) -> list[str]:
    return [json.loads(Path(name).read_text())["public"] for name in names]


class TestAccessKeys:
    def test_a_rotation_of_the_shared_key_locks_out_only_a_stolen_member(self, ring):
        ring.create(shares_key=True)
        assert_refused("keys revoke nodes --yes", "every running member")
        succeed("keys rotate nodes --out mislaid.key", "keys rotate nodes")
        assert publics("nodes") == publics_in("nodes.new.key", "ring/nodes.key")
        assert_refused("keys revoke nodes --old", "every running member")
        ring.shared_key = "nodes.new.key"
        ring.restart("n2")
        succeed("health --wait 60s")
        assert_refused("keys rotate nodes --out third.key", "in use on n1 and n3")
        assert_asks("keys revoke nodes --old", "locking out n1 and n3")
        ring.restart("n3")
        succeed("health --wait 60s")
        assert run("keys revoke nodes --old", typed="no")[::2] == (OK, "")
        assert wait_until(lambda: "rejects its access key" in run("health").out, 60, 0.2)
        ring.assert_serves()

    def test_revoking_the_wrong_member_asks_and_a_script_gets_the_way_back(self, ring):
        ring.create().fail("n3")
        assert_asks("keys revoke n2", "because n3 is unavailable")
        warning = json.loads(succeed("keys revoke n2 --json").err)
        assert wait_until(lambda: "rejects its access key" in run("health").out, 60, 0.2)
        assert not re.search("network|partition", "".join(run("health")[1:]))
        succeed(warning["try"].partition("run: ")[2].replace("n2.key", "ring/n2.key"))
        succeed("keys revoke n3")
        ring.assert_serves()

    @pytest.mark.parametrize("lost", ["keys", "secret"])
    def test_no_key_is_revoked_if_its_check_gets_no_response(self, ring, monkeypatch, lost):
        ring.create(shares_key=True)
        succeed("keys rotate nodes")
        before, status = publics("nodes"), AdminTransport.status

        def lossy(self, nodes, what, *rest):
            return {} if what == lost else status(self, nodes, what, *rest)

        with monkeypatch.context() as patch:
            patch.setattr(AdminTransport, "status", lossy)
            for line in "keys revoke nodes --old", "keys rotate nodes --out third.key":
                assert run(line).code == UNHEALTHY
        assert publics("nodes") == before

    def test_a_repeated_rotation_keeps_the_key_that_a_client_uses(self, ring):
        ring.create()
        succeed("keys new app --allow write")
        ring.assert_serves("app.key")
        succeed("keys rotate app --out mislaid.key")
        assert_asks("keys rotate app --out 2.key", "revokes the newer one")
        succeed("keys rotate app --out 2.key")
        assert publics("app") == publics_in("2.key", "app.key")
        ring.assert_serves("2.key")
        succeed("keys rotate app --out 3.key")
        assert publics("app") == publics_in("3.key", "2.key")
        ring.assert_serves("3.key")
        assert not run("keys rotate app --out 4.key --keep-old --yes", typed="no").has_asked
        assert publics("app") == publics_in("4.key", "2.key")
        succeed("keys rotate admin")
        assert_asks("keys revoke admin --old", "the key in use here")


class TestRingChanges:
    def test_a_leave_is_refused_if_it_would_end_the_quorum_and_otherwise_warns(self, ring):
        ring.create().fail("n3")
        assert_refused("cluster leave n3 --dry-run", "n3 is unreachable")
        succeed("keys new monitor --allow metrics")
        unchecked = succeed(f"cluster leave n2 --dry-run --url {ring.url}?key=monitor.key")
        assert "needs an admin key" in unchecked.err
        plan = json.loads(succeed("cluster leave n2", "cluster plan --json").out)
        assert "8 partitions without a quorum" in plan["violations"][0]
        for option in "--dry-run", "--yes":
            assert_refused(f"cluster commit {option}", "until you start or remove n3")
        ring.start("n3")
        plan = json.loads(succeed("health --wait 60s", "cluster plan --json").out)
        assert_asks(f"cluster commit {plan['plan']}", "only 2 of 3 replicas")
        printed = " ".join(succeed("cluster commit --yes --wait").err.split())
        assert [text in printed for text in plan["violations"] + plan["risks"]] == [True] * 3
        assert_refused("tasks c1 --abort --dry-run", "is done")
        assert_refused("tasks c1 --resume --dry-run", "was not aborted")
        succeed("health --wait 60s", "cluster reweight n1 2")
        task = json.loads(succeed("cluster commit --yes --wait --json").out)
        assert "2 members for N=3: only 2 replicas per key" in task["warnings"]

    def test_the_admin_api_logs_a_risk_and_continues(self, ring, caplog):
        ring.create()
        with dynamo.admin.connect("") as admin:
            assert len(admin.status().nodes) == 3
            with pytest.raises(dynamo.ConfigurationError, match="URL is empty"):
                admin.leave("n3")
        with dynamo.admin.connect() as admin:
            admin.leave("n3")
            assert admin.apply(60).state == "done"
            assert admin.health(60)
            admin.drain("n1")
            assert_asks("node drain n2", "no node accepts")
            admin.drain("n2")
        assert "only 2 of 3 replicas" in caplog.text
        assert "no node accepts client requests" in caplog.text

    def test_health_names_a_cancelled_joiner_that_blocks_the_purge(self, ring, monkeypatch):
        for name in "TIMEOUT_MS_MAX", "BACKGROUND_TIMEOUT_MS":
            monkeypatch.setenv(f"DYNAMO_TUNING_{name}", "1000")
        ring.create().start_spare()
        succeed("cluster join n4")
        ring.kill("n4")
        assert json.loads(succeed("cluster commit --yes --json").out)["warnings"]
        succeed("tasks --abort --dry-run", "tasks --abort --wait", "health --wait 60s")
        succeed("delete cart:1")
        assert wait_until(lambda: "cluster remove n4" in run("health").out, 60, 0.2)


@pytest.mark.parametrize(
    "line",
    [
        "bucket clear shop --yes --url ''",
        "bucket clear shop --yes --url=",
        "bucket clear shop --yes --group ''",
        "bucket clear shop --yes --prefix b64:",
        "cluster clear ''",
        "cluster commit '' --yes",
        "cluster leave n1 --url ''",
        "cluster remove '' --site us --force --yes",
        "config init '' --force",
        "import old.jsonl --into ''",
        "keys new app --allow write:",
        "keys new app --allow read:logs --allow write:shop:",
        "keys new app --allow write::",
        "quarantine --purge --url ''",
        "rollback old.jsonl --delete-new --yes --bucket ''",
        "tasks '' --abort",
    ],
)
def test_an_empty_argument_is_rejected_before_any_connection(ring, line):
    outcome = run(line)
    assert (outcome.code, files()) == (USAGE, {})
    assert " is empty" in outcome.err


@pytest.fixture(scope="module")
def one_node():
    with dynamo.local(nodes=1, partitions=4, auth=False) as local:
        yield local


@pytest.fixture
def shop(one_node, tmp_path, monkeypatch):
    """The bucket "shop", which was exported to old.jsonl."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DYNAMO_URL", one_node.url)
    with one_node.client(timeout=10) as kv:
        kv.bucket("shop").delete_all()
        kv.bucket("shop").put_many(DATA, raise_on_error=True)
        succeed("export old.jsonl -b shop")
        yield kv.bucket("shop")


def test_ordinary_commands_accept_an_empty_url_and_ask_nothing(shop):
    for line in "put k v", "delete k", "status", "tasks '' --wait", "cluster plan":
        assert run(f"{line} --url ''", typed="no").code == OK


@pytest.mark.parametrize("source", ["carts.jsonl", "joined.jsonl"])
def test_a_rollback_deletes_nothing_outside_the_prefix_of_its_export(shop, source):
    succeed("export carts.jsonl -b shop --prefix cart:", "put k v -b other")
    other = succeed("export -b other").out
    Path("joined.jsonl").write_text(other + Path("carts.jsonl").read_text())
    shop.put("cart:new", 1)
    rollback = f"rollback {source} -b shop --delete-new --yes"
    for selection in "", "--prefix c", "--key user:1":
        assert_refused(f"{rollback} {selection}", "only the keys with the prefix cart:")
    succeed(f"{rollback} --prefix cart:")
    assert shop.get_many([*DATA, "cart:new"]).found == DATA


def test_an_import_needs_a_flag_to_write_to_another_bucket_than_the_given_one(shop):
    shop.delete("cart:1")
    assert_asks("import old.jsonl -b scratch", "names the bucket shop")
    assert_refused("import old.jsonl -b scratch --yes", "--allow-other-buckets")
    assert "20 written" in succeed("import old.jsonl --into scratch").err
    assert "20 already present" in succeed("import old.jsonl --into scratch").err
    assert succeed("get cart:1 -b scratch").out == "1\n"
    assert shop.get("cart:1") is None
    warning = succeed("import old.jsonl -b scratch --allow-other-buckets").err
    assert warning.startswith("Warning: line 1 names")
    assert shop.get("cart:1") == 1


@pytest.mark.parametrize("file", ["old.jsonl", "old.jsonl.gz"])
def test_an_empty_export_asks_before_it_replaces_a_file_with_keys(shop, file):
    succeed(f"export {file} -b shop")
    before = files()
    assert_asks(f"export {file} -b typo", f"replaces {file} with an empty export")
    assert_refused(f"export {file} -b typo --yes", "--allow-overwrite")
    assert files() == before
    assert run(f"export {file} -b typo", typed="yes").code == OK
    again = run(f"export {file} -b typo", typed="no")
    assert again.code == OK
    assert "the export is empty" in again.err


def test_health_through_a_tunnel_says_that_the_advertised_addresses_are_unreachable(
    one_node, monkeypatch
):
    port, request = re.search(r":(\d+)", one_node.url)[1], AdminTransport.request

    def only_through_tunnel(self, nodes, *rest):
        return request(self, {x: y for x, y in nodes.items() if y.host == "localhost"}, *rest)

    monkeypatch.setattr(AdminTransport, "request", only_through_tunnel)
    url = f"dynamo://localhost:{port}?via=localhost:{port}"
    assert run(f"health --url {url}").code == UNHEALTHY
    for command in "health", "status", "doctor":
        printed = " ".join("".join(run(f"{command} --url {url}")[1:]).split())
        assert "are unreachable from here" in printed
        assert not re.search("is down|DOWN|node start", printed)
