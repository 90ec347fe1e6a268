"""Key distributions, workload files and sample records."""

from __future__ import annotations

import math
import random
from collections import Counter
from itertools import islice, pairwise
from pathlib import Path
from typing import Any

import pytest

from dynamo.bench.workloads import files as workloads
from dynamo.bench.workloads import ycsb
from dynamo.bench.workloads.generators import CHOOSERS, Latest, Scrambled, Zipf, arrivals, chooser
from dynamo.bench.workloads.values import generate

pytestmark = pytest.mark.thorough

DRAWS = 40_000


def surprise(distribution: Any, draws: int = DRAWS) -> float:
    """Return chi squared against the exact distribution, in standard deviations."""
    counts = Counter(distribution.next() for _ in range(draws))
    assert min(counts) >= 0
    assert max(counts) < distribution.count
    total, cells, rare_seen, rare_due = 0.0, 0, 0, 0.0
    for key in range(distribution.count):
        due = draws * distribution.share(key)
        if due < 10:
            rare_seen, rare_due = rare_seen + counts[key], rare_due + due
            continue
        total, cells = total + (counts[key] - due) ** 2 / due, cells + 1
    if rare_due > 10:
        total, cells = total + (rare_seen - rare_due) ** 2 / rare_due, cells + 1
    freedom = max(1, cells - 1)
    return (total - freedom) / math.sqrt(2 * freedom)


@pytest.mark.parametrize("kind", CHOOSERS)
@pytest.mark.parametrize("count", [1, 2, 3, 200])
def test_draws_follow_the_closed_form(kind: str, count: int) -> None:
    distribution = chooser(kind, random.Random(7), count, seed=3)
    assert math.fsum(distribution.share(key) for key in range(count)) == pytest.approx(1)
    assert abs(surprise(distribution)) < 4


@pytest.mark.parametrize("theta", [0.01, 0.5, 0.99, 1.0, 1.0 + 1e-9, 1.3, 3.0])
def test_zipf_is_exact_including_theta_near_one(theta: float) -> None:
    assert abs(surprise(Zipf(random.Random(11), 100, theta))) < 4


def test_zipf_stays_exact_after_growing() -> None:
    distribution = Zipf(random.Random(5), 3, 0.99)
    for count in (4, 50, 120):
        distribution.next()
        distribution.grow(count)
    assert abs(surprise(distribution)) < 4


def test_a_wrong_exponent_would_be_noticed() -> None:
    distribution = Zipf(random.Random(11), 100, 0.99)
    distribution.share = Zipf(random.Random(11), 100, 0.95).share  # type: ignore[method-assign]
    assert surprise(distribution) > 6


def test_scrambling_is_a_permutation() -> None:
    for count in (1, 2, 10, 97, 1_000):
        rng = random.Random(1)
        plain, dealt = Zipf(rng, count, 0.99), Scrambled(rng, count, 0.99, seed=8)
        shares = sorted((dealt.share(key) for key in range(count)), reverse=True)
        assert shares == pytest.approx([plain.share(key) for key in range(count)])


def test_processes_of_one_run_agree_on_the_hot_keys_and_other_runs_do_not() -> None:
    hottest = [
        max(range(500), key=Scrambled(random.Random(rng), 500, 0.99, seed).share)
        for rng, seed in ((1, 4), (2, 4), (1, 5))
    ]
    assert hottest[0] == hottest[1] != hottest[2]


def test_the_latest_key_is_the_hottest_also_after_an_insert() -> None:
    distribution = Latest(random.Random(1), 10, 0.99)
    assert max(range(10), key=distribution.share) == 9
    distribution.grow(25)
    assert max(range(25), key=distribution.share) == 24
    assert Counter(distribution.next() for _ in range(2_000)).most_common(1)[0][0] == 24


def test_the_same_seed_draws_the_same_keys() -> None:
    for kind in CHOOSERS:
        one, other = (chooser(kind, random.Random(2), 1_000) for _ in range(2))
        assert [one.next() for _ in range(50)] == [other.next() for _ in range(50)]


@pytest.mark.parametrize(
    ("kind", "options", "words"),
    [
        ("zipff", {}, "use uniform, zipf"),
        ("zipf", {"theta": 0}, "theta"),
        ("hotspot", {"hot_ops": 1.5}, "hot_ops must be from"),
    ],
)
def test_an_invalid_chooser_is_rejected(kind: str, options: Any, words: str) -> None:
    with pytest.raises(ValueError, match=words):
        chooser(kind, random.Random(0), 10, **options)
    with pytest.raises(ValueError, match="at least one key"):
        chooser("uniform", random.Random(0), 0)


def test_fixed_arrivals_are_even_and_poisson_arrivals_are_independent() -> None:
    assert list(islice(arrivals("fixed", random.Random(1), 4.0), 4)) == [0, 0.25, 0.5, 0.75]
    times = list(islice(arrivals("poisson", random.Random(1), 100.0), 20_000))
    gaps = [b - a for a, b in pairwise(times)]
    mean = math.fsum(gaps) / len(gaps)
    spread = math.sqrt(math.fsum((gap - mean) ** 2 for gap in gaps) / len(gaps))
    assert mean == pytest.approx(0.01, rel=0.03)
    assert spread == pytest.approx(mean, rel=0.03)  # of an exponential they are equal
    with pytest.raises(ValueError, match="use fixed or poisson"):
        next(arrivals("bursts", random.Random(1), 1.0))


def ycsb_keys(settings: str, count: int = 1_000) -> Any:
    return ycsb.parse("w", f"recordcount={count}\n{settings}").choose(random.Random(1), 1)


ZIPFIAN, LATEST = "requestdistribution=zipfian\n", "requestdistribution=latest\n"
INSERTS = "insertproportion=0.05\noperationcount=1000\n"


# The expected shares are from two million draws with YCSB's formulas in Java's arithmetic.
@pytest.mark.parametrize(
    ("settings", "count", "inserted", "hottest", "top_100"),
    [
        (ZIPFIAN, 1_000, 0, {144: 0.0385, 610: 0.0201, 213: 0.016}, 0.29),
        (ZIPFIAN, 100_000, 0, {42439: 0.0377, 91481: 0.0189, 44356: 0.0152}, 0.208),
        (ZIPFIAN + INSERTS, 1_000, 0, {903: 0.0424, 403: 0.0218, 802: 0.0178}, 0.304),
        (LATEST, 1_000, 0, {999: 0.1295, 998: 0.0654, 997: 0.051}, 0.696),
        (LATEST, 1_000, 2_000, {2999: 0.1121, 2998: 0.0565, 2993: 0.0199}, 0.544),
    ],
)
def test_a_ycsb_file_has_the_hot_keys_of_ycsb(
    settings: str, count: int, inserted: int, hottest: dict[int, float], top_100: float
) -> None:
    keys, draws = ycsb_keys(settings, count), 100_000
    keys.grow(count + inserted)
    counts = Counter(keys.next() for _ in range(draws))
    assert {key: n / draws for key, n in counts.most_common(3)} == pytest.approx(hottest, rel=0.07)
    assert sum(n for _, n in counts.most_common(100)) / draws == pytest.approx(top_100, abs=0.01)


@pytest.mark.parametrize("settings", [LATEST, ZIPFIAN + INSERTS.replace("1000", "9" * 400)])
@pytest.mark.parametrize("count", [1, 2, 3, 4])
def test_ycsb_draws_existing_keys_including_inserted_ones(settings: str, count: int) -> None:
    keys = ycsb_keys(settings, count)
    for size in (count, count + 1, count + 5):
        keys.grow(size)
        drawn = {keys.next() for _ in range(300)}
        assert (min(drawn) >= 0, max(drawn)) == (True, size - 1)


def test_ycsb_rounds_the_hot_set_down() -> None:
    keys = ycsb_keys("requestdistribution=hotspot", 19)
    assert [keys.share(key) for key in (2, 3)] == pytest.approx([0.8 / 3, 0.2 / 16])


def test_a_ycsb_file_has_the_defaults_of_ycsb() -> None:
    workload = ycsb.parse("w", "recordcount=10")
    assert dict(workload.mix) == {"read": 0.95, "update": 0.05}
    assert (workload.chooser, workload.value_bytes, workload.scan_max) == ("uniform", 1_000, 1_000)


def test_go_ycsb_names_the_core_workload_differently() -> None:
    assert ycsb.parse("w", PROPERTIES + "workload=core") == ycsb.parse("w", PROPERTIES)


def test_ycsb_booleans_ignore_case() -> None:
    assert not ycsb.parse("w", "workload=core\nreadallfields=True").warnings


def test_only_the_ycsb_workloads_use_its_distributions() -> None:
    assert [name for name in workloads.names() if workloads.load(name).ycsb] == list("abcdef")
    own = workloads.parse("w", GOOD + '[keys]\nchooser = "scrambled"')
    assert isinstance(own.choose(random.Random(1), 1), Scrambled)


# --- Workloads --------------------------------------------------------------------------------


def test_every_built_in_workload_loads() -> None:
    assert {"a", "b", "c", "d", "e", "f", "cart", "counter", "hot-key", "large-value"} <= set(
        workloads.names()
    )
    for name in workloads.names():
        workload = workloads.load(name)
        assert workload.title
        distribution = workload.choose(random.Random(1), 1)
        assert 0 <= distribution.next() < workload.count


def test_built_in_mixes_match_ycsb() -> None:
    mixes = {name: dict(workloads.load(name).mix) for name in "abcdf"}
    assert mixes["a"] == {"read": 0.5, "update": 0.5}
    assert mixes["b"] == {"read": 0.95, "update": 0.05}
    assert mixes["c"] == {"read": 1.0}
    assert mixes["d"] == {"read": 0.95, "insert": 0.05}
    assert mixes["f"] == {"read": 0.5, "modify": 0.5}


GOOD = 'title = "t"\nabout = "a"\n[mix]\nread = 1.0\n'


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("title = ", "invalid TOML"),
        ("", "add up to 0"),
        (GOOD.replace("read = 1.0", "read = 0.4"), "add up to 0.4"),
        (GOOD.replace("read", "raed"), "did you mean 'read'"),
        (GOOD.replace("1.0", '"all"'), "numbers from 0 to 1"),
        (GOOD + "[keys]\ncount = 0\n", "1 to 10,000,000"),
        (GOOD + '[keys]\nchooser = "zip"\n', "one of uniform"),
        (GOOD + "[keys]\nycsb = true\ntheta = 1\n", "requires theta = 0.99"),
        (GOOD + "[keys]\ngrowth = nan\n", "growth must be"),
        (GOOD + "[keys]\nhot = 1\n", "unknown setting 'hot'"),
        (GOOD + "[values]\nbytes = 0\n", "value size must be from 1"),
        (GOOD + "[values]\nbytes = [9, 3]\n", "largest value size must be from 9"),
        (GOOD + "[values]\nbytes = [9, 0]\n", "value size must be"),
        (GOOD.replace("read = 1.0", "add = 1.0"), "needs adds"),
        ("keys = 3\n" + GOOD, "a .keys. section"),
        ('adds = "item"\n' + GOOD.replace("read = 1.0", "add = 0.5\nupdate = 0.5"), "reads only"),
    ],
)
def test_an_invalid_workload_names_the_problem(text: str, words: str) -> None:
    with pytest.raises(workloads.WorkloadError, match=words):
        workloads.parse("mine", text)


def test_a_misspelled_workload_gets_a_suggestion() -> None:
    with pytest.raises(workloads.WorkloadError, match="did you mean 'counter'"):
        workloads.load("conter")


def test_value_sizes_cover_their_range() -> None:
    workload, rng = workloads.parse("w", GOOD + "[values]\nbytes = [1, 4]"), random.Random(1)
    assert {len(generate(workload, rng, 7, (0, seq))) for seq in range(99)} == {1, 2, 3, 4}


PROPERTIES = """# comment \\
recordcount = 500
! another comment
workload=site.ycsb.workloads.\\
    CoreWorkload
readallfields=true
readproportion: 0
updateproportion 0
scanproportion=3
insertproportion=1
requestdistribution=zipfian
maxscanlength=20
operationcount=1000
fieldlenght=7
"""


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_ycsb_file_is_read_and_unsupported_properties_are_named(
    tmp_path: Path, encoding: str
) -> None:
    (tmp_path / "workloade").write_text(PROPERTIES, encoding, newline="\r\n")
    workload = workloads.load(str(tmp_path / "workloade"))
    assert dict(workload.mix) == {"scan": 0.75, "insert": 0.25}
    assert (workload.count, workload.value_bytes, workload.scan_max) == (500, 1_000, 20)
    assert workload.chooser == "scrambled"
    assert workload.warnings[0].endswith(": operationcount (use --seconds), fieldlenght.")


@pytest.mark.parametrize(
    "line",
    ["requestdistribution=exponential", "workload=Other", "recordcount=1e3", "readproportion=nan"],
)
def test_an_unusable_ycsb_value_is_an_error(line: str) -> None:
    with pytest.raises(workloads.WorkloadError, match=line.partition("=")[0]):
        ycsb.parse("w", PROPERTIES + line)


@pytest.mark.parametrize("text", ['{"id": "1", "city": "Köln"}\n', "id;city\r\n1;Köln\r\n"])
def test_records_become_values_but_stay_out_of_results(tmp_path: Path, text: str) -> None:
    (tmp_path / "data").write_text(text, "utf-8")
    workload = workloads.with_records(workloads.load("a"), str(tmp_path / "data"))
    assert generate(workload, random.Random(1), 0, (0, 0)) == '{"id":"1","city":"Köln"}'.encode()
    assert "city" not in str(workload.to_json())


@pytest.mark.parametrize(("text", "error"), [("", "no records"), ('{"a": 1}\n{"a"\n', "line 2")])
def test_unusable_records_are_an_error(tmp_path: Path, text: str, error: str) -> None:
    (tmp_path / "data").write_text(text)
    with pytest.raises(workloads.WorkloadError, match=error):
        workloads.with_records(workloads.load("a"), str(tmp_path / "data"))
