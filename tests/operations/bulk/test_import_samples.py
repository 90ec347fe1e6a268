"""`dynamo import` with files that other tools wrote. See `formats/samples/README.md`."""

from __future__ import annotations

import json
import math
from datetime import UTC, date, datetime
from decimal import Decimal
from uuid import UUID

import pytest

from dynamo.cli.common import exits
from tests.operations.bulk.importing import contents
from tests.operations.bulk.importing import kv as kv
from tests.operations.bulk.importing import load as load
from tests.operations.bulk.importing import ring as ring
from tests.support import ROOT
from tests.support.commands import run_text

pytestmark = [pytest.mark.net, pytest.mark.thorough]

SAMPLES = ROOT / "tests/operations/bulk/formats/samples"
OBJECT_ID = "65a1b2c3d4e5f60718293a4b"
ID = UUID("12345678-1234-5678-1234-567812345678")
DOCUMENT = {
    "_id": OBJECT_ID,
    "int32": 7,
    "int64": 2**53 + 1,
    "double": 1.0,
    "large": 1e21,
    "negative_zero": -0.0,
    "infinity": -math.inf,
    "nan": math.nan,
    "decimal": Decimal("1.10"),
    "text": 'Zoë "<&>"\n\u2028😀\0',
    "bool": True,
    "null": None,
    "date": datetime(2020, 1, 1, 12, 0, 0, 500_000, UTC),
    "old_date": datetime(1900, 1, 1, tzinfo=UTC),
    "far_date": {"$date": {"$numberLong": str(2**62)}},
    "bytes": b"\0\xff",
    "old_bytes": b"hi",
    "uuid": ID,
    "old_uuid": ID.bytes,
    "array": [1, [2], {}],
    "object": {"id": OBJECT_ID},
    "regex": {"$regularExpression": {"pattern": "^a", "options": "i"}},
    "timestamp": {"$timestamp": {"t": 1, "i": 2}},
    "code": {"$code": "f()"},
    "scoped_code": {"$code": "f(x)", "$scope": {"x": 1}},
    "reference": {"$ref": "c", "$id": OBJECT_ID},
    "min": {"$minKey": 1},
    "max": {"$maxKey": 1},
    "undefined": None,
    "symbol": "s",
    "pointer": {"$dbPointer": {"$ref": "t.c", "$id": OBJECT_ID}},
}
ITEM = {
    "pk": "ada",
    "sk": 7,
    "text": 'Zoë "😀"\n',
    "empty": "",
    "big": 10**38 - 1,
    "decimal": Decimal("0.10"),
    "small": Decimal("1E-130"),
    "large": 10**30,
    "bytes": b"\0\xff",
    "bool": False,
    "null": None,
    "list": [1, [], {"S": "x"}],
    "texts": {"a", "b"},
    "numbers": {1, Decimal("2.5")},
    "blobs": {b"a"},
    "ttl": 4_000_000_000,
}
REDIS = {
    "hash": {"type": "x", "value": "y"},
    "list": ["a", "b", "a"],
    "session": "007",
    "set": {"a", "b"},
    "text": 'Zoë "x"\n',
    "zset": {"a": 1.5, "b": 2.0},
}


@pytest.fixture
def sample(kv, capsys):
    """Import a sample file, and return the report."""

    def sample(name, options="", code=exits.OK):
        argv = "import", str(SAMPLES / name), *options.split()
        return "".join(run_text(capsys, *argv, code=code))

    return sample


@pytest.mark.parametrize("mode", ["relaxed.jsonl", "canonical-array.json", "pretty.json"])
def test_every_bson_type_is_the_same_in_every_mode(kv, sample, mode):
    sample(f"mongoexport-{mode}")
    assert repr(contents(kv)) == repr({OBJECT_ID: DOCUMENT})  # repr tells 1 from 1.0


def test_mongodb_ids_become_keys_or_are_reported(kv, sample):
    report = sample("mongoexport-ids.jsonl", code=exits.FAILED)
    assert "not text or a number: 3 (line 10, 11, 12)" in report
    assert "an empty key: 2 (line 13, 14)" in report
    keys = OBJECT_ID, "a", "7", str(2**53 + 1), "1.5", "2.50", str(ID), b"\xff"
    assert [kv[key]["n"] for key in (*keys, "2020-01-01T00:00:00+00:00")] == list(range(9))
    sample("mongoexport-ids.jsonl", "--key _id.user --key _id.day", exits.FAILED)
    assert kv["ada:4"]["n"] == 10


@pytest.mark.parametrize("key", ["", "--key _id"])
def test_mongoexport_csv_has_the_same_keys_as_json(kv, sample, key):
    sample("mongoexport.csv", f"{key} --types born=datetime,tags=json")
    assert kv[OBJECT_ID] == {
        "_id": OBJECT_ID,
        "name": 'Zoë, "Z"\nsecond',
        "zip": "007",
        "born": datetime(1990, 5, 17, tzinfo=UTC),
        "tags": ["a", "b"],
        "address.city": "Köln",
    }
    assert f"ObjectId({OBJECT_ID})" in sample(
        "mongoexport.csv", "--key _id --dialect plain --dry-run"
    )


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        ("_id,n\n1.50,2\n", {"1.50": {"_id": "1.50", "n": 2}}),
        ("_id,Key,Value\n1,a,2\n", {"a": 2}),
        (f"_id,Key,Value\nObjectId({OBJECT_ID}),a,2\n", {"a": 2}),
    ],
)
def test_an_id_column_is_the_key_unless_there_are_key_and_value_columns(kv, load, data, expected):
    load(data, "--types auto")
    assert contents(kv) == expected


@pytest.mark.parametrize("name", ["dynamodb-export.jsonl", "dynamodb-scan.json"])
def test_every_dynamodb_type_is_kept(kv, sample, name):
    assert "Warnings" not in sample(name, "--key pk --key sk")
    assert contents(kv).keys() == {"ada:7", "ada:10", "bo:1.5"}
    assert (kv["ada:7"], kv.read("ada:7").expires_at) == (ITEM, ITEM["ttl"])


def test_a_single_dynamodb_item_is_read(kv, sample):
    sample("dynamodb-item.json", "--key pk")
    assert contents(kv) == {"ada": {"pk": "ada", "sk": 10}}


def test_a_scan_is_reported_as_incomplete_unless_its_last_page_follows(load):
    page, last = ((SAMPLES / f"dynamodb-{x}.json").read_text() for x in ("page", "scan"))
    assert "scan is incomplete" in load(page, "--key pk")
    assert "scan is incomplete" in load(page.replace("LastEvaluatedKey", "NextToken"), "--key pk")
    assert "scan is incomplete" not in load(page + last, "--key pk")


def test_redis_strings_may_be_binary_or_base64(kv, sample):
    sample("redis-yajl.jsonl")
    strings = {"session": "007", "text": REDIS["text"], "binary": b"\x80\x04\xff\0"}
    assert contents(kv) == REDIS | strings | {f"{key}64": x for key, x in strings.items()}
    assert (500 < kv.ttl("session") <= 600, kv.ttl("text")) == (True, None)


def test_redis_keys_and_members_may_be_binary(kv, capsys, tmp_path):
    line = b'{"db":0,"key":"%b","ttl":-1,"type":"%b","value":%b,"size":5}\n'
    entries = [
        (b"\xff", b"hash", b'{"\xfe":"\xfd"}'),
        (b"scores", b"zset", b'[["\xfe",1.0]]'),
        (b"not encoded", b"string", b'"MDA3\\n"'),
    ]
    (tmp_path / "f").write_bytes(b"".join(line % entry for entry in entries))
    run_text(capsys, "import", "f")
    assert kv[b"\xff"] == {b"\xfe": b"\xfd"}
    assert (kv["scores"], kv["not encoded"]) == ({b"\xfe": 1.0}, "MDA3\n")


def test_the_npm_package_redis_dump_is_recognized(kv, sample):
    assert "6 records from redis-dump" in sample("redis-dump-npm.json")
    assert contents(kv) == REDIS | {"zset": {"a": 1.0, "b": 2.0}}  # the tool truncates scores
    assert (500 < kv.ttl("session") <= 600, kv.ttl("text")) == (True, None)
    assert "redis-dump --json" in sample("redis-dump-npm.txt", code=exits.FAILED)


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize(
    ("name", "options"), [("redis-dump-npm.json", ""), ("dynamodb-page.json", "--key pk")]
)
def test_the_order_of_fields_does_not_matter(kv, load, name, options, reverse):
    text = (SAMPLES / name).read_text("utf-8")
    reordered = json.loads(text, object_pairs_hook=lambda x: dict(sorted(x, reverse=reverse)))
    expected = load(json.dumps(json.loads(text)), f"{options} -b original{reverse}")
    assert load(json.dumps(reordered), options) == expected.replace(f"original{reverse}", kv.name)


def test_a_record_that_starts_like_a_redis_dump_stays_a_record(kv, load):
    entry = {"type": "string", "value": "x"}
    load([{"value": entry, "key": "a"}])
    load([{"value": entry, "key": key} for key in "bc"])
    load(json.dumps({"id": entry}), "--key id.value")
    assert contents(kv) == dict.fromkeys("abc", entry) | {"x": {"id": entry}}


def test_pandas_numbers_can_be_typed(kv, sample):
    sample("pandas.csv", "--key id --types n=int,price=float,inf=float,ok=bool,at=datetime")
    numbers = [(x["n"], x["price"], x["inf"], x["ok"]) for x in map(kv.get, ("007", "8", "9"))]
    expected = [(1, 1234.5, math.inf, True), (None, 1e-7, 1.0, False), (3, 1e16, 2.0, True)]
    assert repr(numbers) == repr(expected)


def test_a_libreoffice_sheet_is_read_and_its_rounded_key_is_reported(kv, sample):
    assert "--encoding cp1252" in sample("libreoffice.csv", "--key id", exits.FAILED)
    report = sample("libreoffice.csv", "--key id --encoding cp1252 --types auto,born=date")
    assert "a key in scientific notation: 1 (line 9)" in report
    assert list(kv["007"].values()) == ["007", 'Zoë "Z"', 1234.5, date(1990, 5, 17), True]
    assert list(kv["8"].values()) == ["8", "two\nlines; x", 1e20, None, False]
