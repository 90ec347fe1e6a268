"""`dynamo import redis://...` against a real Redis server, and the notes about Redis dumps."""

import json
import shutil
import subprocess
import sys
from itertools import count

import pytest

import dynamo
from dynamo.cli.bulk.import_redis import REDIS_BUCKETS
from dynamo.cli.common import exits
from dynamo.cli.gateway import _redis_buckets
from dynamo.cli.main import main
from dynamo.client.deadlines import SystemClock
from dynamo.embedded.processes import free_ports
from dynamo.operations.bulk import redis_import, redis_source
from dynamo.operations.bulk.redis_source import RedisSource
from tests.operations.bulk.importing import contents
from tests.support.commands import run_json, run_text
from tests.support.docs import json_fields
from tests.support.rings.processes.operator_ring import run, succeed
from tests.support.servers.authentication import secure as secure
from tests.support.servers.redis_client import RedisClient, redis_listener
from tests.support.servers.redis_server import redis_server
from tests.support.waiting import until

pytest.importorskip("redis", reason="needs the redis extra")
pytestmark = [pytest.mark.net, pytest.mark.thorough]

BINARY = bytes(range(256))
VALUE_BYTES_MAX = 128 << 10
PASSWORD = "hunter2"
DOCUMENTED_RIGHTS = ["~*", "+scan", "+type", "+strlen", "+get", "+pttl", "+select"]
_numbers = count()


@pytest.fixture(scope="module")
def ring():
    options = {"durability": "memory", "partitions": 8, "value_bytes_max": VALUE_BYTES_MAX}
    with dynamo.local(nodes=1, **options) as ring:
        yield ring


@pytest.fixture(autouse=True)
def environment(ring, monkeypatch):
    monkeypatch.setenv("DYNAMO_URL", ring.url.replace("?", "/other?"))
    monkeypatch.delenv("REDISCLI_AUTH", raising=False)


@pytest.fixture
def kv(ring):
    with ring.client(timeout=10) as client:
        yield client.bucket(f"b{next(_numbers)}")


@pytest.fixture(scope="module")
def port():
    with redis_server() as port:
        yield port


@pytest.fixture
def redis(port):
    with RedisClient(port) as client:
        assert client("FLUSHALL") == "OK"
        yield client


@pytest.fixture
def copy(port, kv, capsys):
    """Import into the bucket `kv`, and return the JSON result."""

    def copy(*options, url=f"redis://127.0.0.1:{port}", code=exits.OK):
        options += ("--allow-reimport",)
        out, err = run_text(capsys, "import", url, "-b", kv.name, *options, "--json", code=code)
        assert not err or "already has keys" in json.loads(err)["warning"]
        result = json.loads(out)
        json_fields.check(result, "RedisImport")
        assert PASSWORD not in str(result)
        return result

    return copy


@pytest.fixture
def error_of(capsys):
    """Return the message of an import that fails without showing the password."""

    def error_of(url, *options, code=exits.FAILED):
        texts = ["".join(run_text(capsys, "import", url, *options, code=code))]
        assert main(["import", url, *options, "--json"]) == code
        texts.append("".join(capsys.readouterr()))
        assert PASSWORD not in "".join(texts)
        return " ".join(texts[0].split())

    return error_of


def before(command, action, monkeypatch, skip=0):
    """Call `action` once, before a pipeline that starts with `command`."""
    run, calls = RedisSource.run, count()

    def intercept(source, commands):
        if commands and commands[0][0] == command and next(calls) == skip:
            action()
        return run(source, commands)

    monkeypatch.setattr(RedisSource, "run", intercept)


def test_redis_clients_find_the_same_strings_and_ttls_in_the_same_database(
    ring, port, redis, capsys
):
    strings = {BINARY: BINARY, b"empty": b"", b"n": b"41", b"k" * 1024: bytes(VALUE_BYTES_MAX - 1)}
    redis("SET", "in database 0", 1)
    redis.pipeline(("SELECT", 3), *(("SET", key, value) for key, value in strings.items()))
    redis.pipeline(("EXPIRE", "n", 1000), ("PEXPIREAT", "empty", 2**63 - 1))
    report = run_text(capsys, "import", f"redis://127.0.0.1:{port}/3")[1]
    assert "4 written to redis3" in report
    assert "each needs its own import: 0." in report
    with redis_listener(ring.url) as listening, RedisClient(listening.port) as gateway:
        assert gateway.pipeline(("KEYS", "*"), ("SELECT", 3)) == [[], "OK"]
        assert {key: gateway("GET", key) for key in gateway("KEYS", "*")} == strings
        assert (gateway("INCR", "n"), gateway("TTL", BINARY)) == (42, -1)
        assert abs(gateway("PEXPIRETIME", "n") - redis("PEXPIRETIME", "n")) < 5000
        assert gateway("TTL", "empty") > 10**12


def test_the_default_buckets_are_those_of_the_gateway():
    assert dict(enumerate(REDIS_BUCKETS)) == _redis_buckets(())


def test_another_bucket_is_reported_with_the_gateways_option(port, redis, kv, capsys):
    report = run_text(capsys, "import", f"redis://127.0.0.1:{port}/2", "-b", kv.name)[1]
    assert f"--redis-db 2={kv.name}" in " ".join(report.split())


@pytest.mark.parametrize("options", [(), ("--dry-run",)])
def test_other_types_and_oversized_keys_are_reported_and_not_read(options, redis, kv, copy):
    redis.pipeline(("HSET", "h", "a", 1), ("XADD", "x", "*", "a", 1), ("SET", "", 1))
    redis.pipeline(("SET", "big", bytes(VALUE_BYTES_MAX)), ("SET", "k" * 1025, 1), ("SET", "k", 1))
    redis("CONFIG", "RESETSTAT")
    result = copy(*options, code=exits.FAILED)
    assert {reason: x["keys"] for reason, x in result["skipped"].items()} == {
        "type hash": ["h"],
        "type stream": ["x"],
        "an empty key": [""],
        "value too large": ["big"],
        "key too long": ["k" * 100],
    }
    assert (result["scanned"], result["written"], result["stopped"]) == (6, 1, None)
    assert contents(kv) == ({} if options else {"k": b"1"})
    assert (b"cmdstat_get:calls=1," in redis("INFO", "commandstats")) == (not options)


@pytest.mark.parametrize("error_ms", [-3_600_000, 3_600_000])
def test_a_wrong_local_clock_does_not_change_a_ttl(error_ms, redis, kv, copy, monkeypatch):
    redis("SET", "k", 1, "EX", 1000)
    wall_ms = SystemClock.wall_ms
    with monkeypatch.context() as patch:
        patch.setattr(SystemClock, "wall_ms", staticmethod(lambda: wall_ms() + error_ms))
        assert copy()["written"] == 1
    assert abs(kv.read("k").expires_at - redis("EXPIRETIME", "k")) < 5


@pytest.mark.parametrize("step", ["TYPE", "STRLEN", "GET"])
def test_a_key_that_expires_during_the_import_is_not_an_error(step, redis, kv, copy, monkeypatch):
    def expire():
        redis("PEXPIRE", "short", 1)
        until(lambda: not redis("EXISTS", "short"))

    redis("MSET", "short", 1, "long", 2)
    before(step, expire, monkeypatch)
    assert copy()["gone"] == 1
    assert contents(kv) == {"long": b"2"}


def test_a_key_that_expires_before_its_write_is_not_stored(redis, kv, copy, monkeypatch):
    redis("SET", "k", 1, "EX", 1000)
    wall_ms = SystemClock.wall_ms
    later = staticmethod(lambda: wall_ms() + 2_000_000)
    with monkeypatch.context() as patch:
        before("GET", lambda: patch.setattr(SystemClock, "wall_ms", later), patch)
        assert copy()["gone"] == 1
    assert contents(kv) == {}


@pytest.mark.parametrize("conflicts", ["siblings", "newest"])
def test_a_repeated_import_replaces_changed_keys_and_keeps_deleted_ones(
    conflicts, redis, kv, copy, capsys, monkeypatch
):
    monkeypatch.setattr(redis_import, "EXPIRY_SLACK_MS", 60_000)
    if conflicts == "newest":
        run_json(capsys, "bucket", "set", kv.name, "--conflicts", "newest")
    names = ["same", "value", "ttl", "persisted", "deleted", "siblings"]
    redis.pipeline(*(("SET", name, "old", "EX", 1000) for name in names))
    assert copy()["written"] == 6
    redis.pipeline(("SET", "value", "new"), ("EXPIRE", "ttl", 5000), ("PERSIST", "persisted"))
    redis.pipeline(("DEL", "deleted"), ("SET", "created", "new"))
    kv.put("siblings", b"concurrent", context=None)
    result = copy()
    assert (result["written"], result["already_there"]) == (5, 1)
    assert contents(kv) == dict.fromkeys(names, b"old") | {"value": b"new", "created": b"new"}
    assert (kv.ttl("ttl") > 4000, kv.ttl("persisted")) == (True, None)


@pytest.mark.parametrize("cause", ["interrupt", "disconnection"])
def test_an_import_that_stops_says_so_and_can_be_repeated(cause, redis, kv, copy, monkeypatch):
    def stop():
        if cause == "interrupt":
            raise KeyboardInterrupt
        assert redis("CLIENT", "KILL", "TYPE", "normal") == 1

    strings = {f"k{number}": b"%d" % number for number in range(100)}
    redis.pipeline(*(("SET", key, value) for key, value in strings.items()))
    monkeypatch.setattr(redis_source, "SCAN_KEYS", 10)
    before("SCAN", stop, monkeypatch, skip=3)
    result = copy(code=exits.INTERRUPTED if cause == "interrupt" else exits.FAILED)
    assert result["stopped"]
    assert 0 < result["scanned"] < 100
    result = copy()
    assert result["written"] + result["already_there"] == 100
    assert contents(kv) == strings


def test_large_values_are_read_only_as_fast_as_they_are_stored(redis, kv, copy, monkeypatch):
    monkeypatch.setattr(redis_import, "FETCH_BYTES", 256 << 10)
    monkeypatch.setattr("dynamo.client.calls.pacing.BATCH_BYTES", 512 << 10)
    redis.pipeline(*(("SETRANGE", number, 100_000, "x") for number in range(40)))
    stored = []
    before("GET", lambda: stored.append(len(contents(kv))), monkeypatch, skip=15)
    assert copy()["written"] == 40
    assert 24 <= stored[0] <= 30  # 30 have been read, and six fill the client's batch


# --- credentials and kinds of servers -------------------------------------------------------------


def test_a_user_with_the_documented_read_only_rights_can_import(
    port, redis, kv, copy, error_of, monkeypatch
):
    redis("ACL", "SETUSER", "im/porter", "reset", "on", f">{PASSWORD}@/", *DOCUMENTED_RIGHTS)
    redis.pipeline(("SELECT", 1), ("MSET", "a", 1, "b", 2))
    url = f"redis://im%2Fporter@127.0.0.1:{port}/1"
    assert copy(url=url.replace("@", f":{PASSWORD}%40%2F@"))["written"] == 2
    monkeypatch.setenv("REDISCLI_AUTH", f"{PASSWORD}@/")
    assert copy(url=url)["already_there"] == 2
    redis("ACL", "SETUSER", "im/porter", "resetkeys", "~a")
    skipped = copy(url=url, code=exits.FAILED)["skipped"]
    assert skipped == {"refused by Redis": {"count": 1, "keys": ["b"]}}
    redis("ACL", "SETUSER", "im/porter", "-scan")
    assert "refused SCAN" in error_of(url)


def test_a_missing_or_wrong_password_is_explained(copy, error_of, monkeypatch):
    with redis_server("--requirepass", PASSWORD) as port:
        for credentials in ("", f":{PASSWORD}x@", f"{PASSWORD}@", f"nobody:{PASSWORD}@"):
            assert "REDISCLI_AUTH" in error_of(f"redis://{credentials}127.0.0.1:{port}")
        assert "refused SELECT" in error_of(f"redis://:{PASSWORD}@127.0.0.1:{port}/99", "-b", "b")
        monkeypatch.setenv("REDISCLI_AUTH", PASSWORD)
        assert copy(url=f"redis://127.0.0.1:{port}")["source"] == f"redis://127.0.0.1:{port}/0"
    assert "Connection refused" in error_of(f"redis://127.0.0.1:{port}")
    with redis_server("--rename-command", "AUTH", "") as port:
        assert "unknown command" in error_of(f"redis://127.0.0.1:{port}")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (f"redis://:a/{PASSWORD}@127.0.0.1:1", "Percent-encode"),
        (f"redis://:{PASSWORD}#@127.0.0.1:1", "Percent-encode"),
        (f"redis://:[{PASSWORD}]@127.0.0.1:1/x", "Percent-encode"),
        (f"redis://127.0.0.1:1?password={PASSWORD}", "query"),
        (f"redis:/:{PASSWORD}@127.0.0.1:1", "must be"),
        (f"redis+sentinel://:{PASSWORD}@127.0.0.1:1", "must be"),
        (f"redis://127.0.0.1:1 redis://:{PASSWORD}@127.0.0.1:1/1", "extra argument"),
        (f"file --url rediss://user:{PASSWORD}@127.0.0.1:1", "not a dynamo URL"),
        ("redis://127.0.0.1:1/16", "add --bucket"),
        ("redis://127.0.0.1:1 --redis-db 1", "--redis-db applies to files"),
        (f"redis://127.0.0.1:1 --redis-ca {__file__}", "rediss://"),
    ],
)
def test_invalid_arguments_are_usage_errors(arguments, message, error_of):
    assert message in error_of(*arguments.split(), code=exits.USAGE)


def test_without_redis_py_the_command_says_how_to_install_it(error_of, monkeypatch):
    monkeypatch.setitem(sys.modules, "redis", None)
    assert "dynamo-ring[redis]" in error_of("redis://127.0.0.1:1")


def test_a_cluster_is_refused_even_if_the_user_may_not_run_info(error_of):
    options = ("--cluster-enabled", "yes", "--cluster-port", str(free_ports(1)[0]))
    with redis_server(*options) as port, RedisClient(port) as redis:
        for rights in ("+info", "-info"):
            assert redis("ACL", "SETUSER", "default", rights) == "OK"
            assert "Cluster" in error_of(f"redis://127.0.0.1:{port}", code=exits.REFUSED)


def test_a_gateway_is_refused_and_a_replica_is_reported(ring, port, copy, error_of):
    with redis_listener(ring.url) as listening:
        assert "gateway" in error_of(f"redis://127.0.0.1:{listening.port}", code=exits.REFUSED)
    with redis_server("--replicaof", "127.0.0.1", str(port)) as replica:
        assert copy(url=f"redis://127.0.0.1:{replica}")["replica"]


@pytest.mark.skipif(not shutil.which("openssl"), reason="openssl is not on PATH")
def test_tls_verifies_the_server_with_a_private_authority(
    kv, copy, error_of, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    for options in (
        "-subj /CN=ca -addext keyUsage=keyCertSign -keyout ca.key -out ca.pem",
        "-subj /CN=kv -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE "
        "-CA ca.pem -CAkey ca.key -keyout kv.key -out kv.pem",
    ):
        subprocess.run(f"{new} {options}".split(), check=True, capture_output=True)
    (tls_port,) = free_ports(1)
    files = {"ca-cert": "ca.pem", "cert": "kv.pem", "key": "kv.key"}
    options = [x for kind, name in files.items() for x in (f"--tls-{kind}-file", tmp_path / name)]
    url, trust = f"rediss://127.0.0.1:{tls_port}", ("--redis-ca", "ca.pem")
    identity = ("--redis-cert", "kv.pem", "--redis-key", "kv.key")
    with redis_server("--tls-port", str(tls_port), *options) as port, RedisClient(port) as redis:
        redis("SET", "k", BINARY)
        assert "--redis-ca" in error_of(url, *identity)
        assert "mismatch" in error_of(url.replace("127.0.0.1", "localhost"), *trust, *identity)
        assert "--redis-cert" in error_of(url, *trust)
        assert "rediss://" in error_of(url.replace("rediss", "redis"))
        assert copy(*trust, *identity, url=url)["written"] == 1
    assert contents(kv) == {"k": BINARY}


@pytest.mark.slow
def test_the_access_key_needs_only_write_and_stops_the_import_without_it(
    secure,
    redis,
    kv,
    copy,
    tmp_path,
    monkeypatch,
):
    env, run = secure
    run(f"keys new writer --allow write:{kv.name}")
    run(f"keys new reader --allow read:{kv.name}")
    redis.pipeline(*(("SET", number, 1) for number in range(5000)))
    monkeypatch.setenv("DYNAMO_URL", env["DYNAMO_URL"])
    monkeypatch.setenv("DYNAMO_KEY", str(tmp_path / "reader.key"))
    result = copy(code=exits.FAILED)
    assert "write" in result["stopped"]
    assert (result["written"], result["scanned"] < 5000) == (0, True)
    monkeypatch.setenv("DYNAMO_KEY", str(tmp_path / "writer.key"))
    assert copy()["written"] == 5000


# --- dump files -----------------------------------------------------------------------------------


def test_a_dump_says_where_clients_look_and_warns_of_replacement_characters(tmp_path, capsys):
    values = {"intact": "é", "pickle": "\ufffd\x04", "\ufffd": "key"}
    lines = [
        {"db": 2, "key": k, "ttl": -1, "type": "string", "value": v} for k, v in values.items()
    ]
    (dump := tmp_path / "dump").write_text("\n".join(map(json.dumps, lines)))
    report = " ".join(run_text(capsys, "import", str(dump))[1].split())
    assert "replacement characters (U+FFFD): 2 (line 2, 3)" in report
    assert "database 2 in the bucket redis2, not in other" in report
    assert "see redis2 as database 2" in run_text(capsys, "import", str(dump), "-b", "redis2")[1]


@pytest.mark.parametrize("is_dump", [False, True])
@pytest.mark.parametrize("change", ["none", "new key", "cleared", "deleted", "overwritten", "ttl"])
def test_a_second_import_asks_before_it_undoes_a_change(redis, port, kv, tmp_path, is_dump, change):
    redis.pipeline(("SET", "a", "1"), ("SET", "b", "1", "EX", 1000))
    dump = tmp_path / "dump.jsonl"
    rows = [{"db": 0, "key": x, "ttl": -1, "type": "string", "value": "1", "size": 1} for x in "ab"]
    dump.write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    line = f"import {dump if is_dump else f'redis://127.0.0.1:{port}'} -b {kv.name}"
    assert "Warning" not in succeed(line).err
    match change:
        case "new key":
            kv.put("c", b"1")
        case "cleared":
            kv.delete_all()
        case "deleted":
            kv.delete("a")
        case "ttl":
            kv.touch("a", 1000)
        case "overwritten":
            kv.put("a", b"2", context=kv.read("a").context)
    changed, is_risk = contents(kv), change in ("deleted", "overwritten", "ttl")
    outcome = run(line, typed="no")
    assert (outcome.has_asked, outcome.code) == (is_risk, exits.REFUSED if is_risk else exits.OK)
    if is_risk:
        outcome = run(f"{line} --yes")
        assert (outcome.code, "--allow-reimport" in outcome.err) == (exits.REFUSED, True)
        assert contents(kv) == changed
        warning = succeed(f"{line} --allow-reimport").err
        assert warning.startswith(f"Warning: the bucket {kv.name} already has keys")
    assert kv["a"] == ("1" if is_dump else b"1")
