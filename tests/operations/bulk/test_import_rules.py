"""`dynamo import` follows the rules of its sources for sort keys and expiry."""

from __future__ import annotations

import json
import time
from decimal import Decimal

import pytest

from dynamo import number_key
from dynamo.cli.common import exits
from tests.operations.bulk.importing import contents
from tests.operations.bulk.importing import kv as kv
from tests.operations.bulk.importing import load as load
from tests.operations.bulk.importing import ring as ring

pytestmark = [pytest.mark.net, pytest.mark.thorough]

ASCENDING = [
    *("-9.9E+125", "-10", "-1.5", "-1", "-1E-130", "0", "0.1", "2", "10"),
    *("1700000000.123456788", "1700000000.123456789", "9" * 37 + "8", "9" * 38),
]
FUTURE = 4_000_000_000
FUTURE_DATE = {"$date": {"$numberLong": f"{FUTURE}000"}}
IGNORED = "an expiry that the source ignores"


@pytest.mark.parametrize(
    ("header", "line", "options"),
    [
        ("", '{"Item":{"g":{"S":"a"},"at":{"N":"%s"},"n":{"N":"%d"}}}', ""),
        ("", '{"_id":1,"g":"a","at":{"$numberDecimal":"%s"},"n":%d}', ""),
        ("", '{"g":"a","at":%s,"n":%d}', ""),
        ("g;at;n\n", "a;%s;%d", "--types n=int"),
        ("g;at;n\n", "a;%s;%d", "--types n=int,at=float"),
        ("g;at;n\n", "a;%s;%d", "--types n=int --decimal-comma"),
    ],
)
def test_numeric_sort_keeps_every_row_in_order(kv, load, header, line, options):
    data = "\n".join(line % (at, n) for n, at in reversed(list(enumerate(ASCENDING))))
    data = header + (data.replace(".", ",") if "comma" in options else data)
    load(data, f"--group g --key at --numeric-sort {options}")
    rows = [(entry.key, entry.value["n"]) for entry in kv.group("a").range()]
    assert rows == [(number_key(Decimal(at)), n) for n, at in enumerate(ASCENDING)]
    between = kv.group("a").range(start=number_key(-1.5), stop=number_key(0.1))
    assert [entry.value["n"] for entry in between] == [2, 3, 4, 5]


@pytest.mark.parametrize("at", [1.5, 2**64, {"$numberDecimal": "1.5"}])
def test_a_number_that_cannot_be_a_sort_key_names_the_option(load, at):
    lines = [{"_id": "a", "at": at}]
    assert "--numeric-sort" in load(lines, "--group _id --key at", exits.FAILED)
    report = json.loads(load(lines, "--group _id --key at --json", exits.FAILED))
    assert "--numeric-sort" in next(iter(report["skipped"]))


def test_numeric_sort_rejects_other_values(kv, load):
    given = ["x", "", None, True, [1], {"$numberDouble": "NaN"}, "1e999999", "inf", 1]
    lines = [{"_id": "a", "at": at} for at in given]
    assert "7 skipped" in load(lines, "--group _id --key at --numeric-sort", exits.FAILED)
    assert [entry.value["at"] for entry in kv.group("a").range()] == [1, "inf"]


@pytest.mark.parametrize(
    "options",
    [
        "--key a --numeric-sort",
        "--group a --key b --key c --numeric-sort",
        "--key a --expire-after 1h",
        "--key a --expires-field b --expire-after 99999d",
    ],
)
def test_options_that_cannot_apply_are_refused(load, options):
    load([{"a": 1}], options, exits.USAGE)


@pytest.mark.parametrize("options", ["", "--key key", "--key key --expires-field ttl"])
def test_an_item_that_dynamodb_would_keep_is_kept(kv, load, options):
    now, year = int(time.time()), 365 * 86_400
    kept = [{"N": str(n)} for n in (now - 6 * year, 3600, -1, (now - 60) * 1000)]
    kept += [{"S": str(now - 60)}, {"S": "never"}, {"NS": ["1"]}]
    expired = [{"N": str(n)} for n in (now - 4 * year, now - 60)]
    items = [
        {"key": {"S": str(n)}, "value": {"N": "1"}, "ttl": ttl}
        for n, ttl in enumerate(kept + expired)
    ]
    report = load(items, options, exits.FAILED)
    assert f"{IGNORED}, stored without it: 7" in report
    assert "expired since it was exported: 2" in report
    assert {key: kv.ttl(key) for key in contents(kv)} == dict.fromkeys("0123456")


def test_skipped_keys_need_no_action_only_if_all_of_them_have_expired(load):
    expired = {"key": {"S": "a"}, "value": {"N": "1"}, "ttl": {"N": str(int(time.time()) - 60)}}
    assert "need no action" in load([expired], "--key key", exits.FAILED)
    assert "need no action" not in load([expired, {"value": {"N": "1"}}], "--key key", exits.FAILED)


@pytest.mark.parametrize("number", ["NaN", "Infinity"])
def test_dynamodb_numbers_are_finite(load, number):
    item = {"pk": {"S": "a"}, "n": {"N": number}}
    assert "not a valid dynamodb record" in load([item], "--key pk", exits.FAILED)


@pytest.mark.parametrize(
    ("value", "end", "warns"),
    [
        (FUTURE_DATE, FUTURE, False),
        ([{"$date": "9999-12-31T23:59:59.999Z"}, "x", FUTURE_DATE], FUTURE, False),
        ({"$date": "9999-12-31T23:59:59Z"}, 253_402_300_799, False),
        (None, None, False),
        ({"$date": {"$numberLong": str(2**62)}}, None, True),
        ("2020-01-01T00:00:00Z", None, True),
        (1_600_000_000, None, True),
        ([], None, True),
        (FUTURE, FUTURE, True),
    ],
)
def test_a_mongodb_document_expires_as_with_a_ttl_index(kv, load, value, end, warns):
    report = load([{"_id": "a", "meta": {"at": value}}], "--expires-field meta.at")
    assert (kv.read("a").expires_at, IGNORED in report) == (end, warns)


def test_expire_after_counts_from_the_field(kv, load):
    now = int(time.time())
    lines = [{"_id": age, "at": {"$date": (now - age) * 1000}} for age in (60, 7200)]
    load(lines, "--expires-field at --expire-after 1h", exits.FAILED)
    assert (list(contents(kv)), kv.read("60").expires_at) == (["60"], now + 3540)
