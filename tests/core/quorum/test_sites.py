"""The per-site quorum rules, checked against every subset of a replica list."""

from itertools import combinations, pairwise, product

import pytest

from dynamo.core.base.config import Config
from dynamo.core.paxos.rules import next_owners, next_step
from dynamo.core.quorum import levels, sites

CONFIG = Config()
NODES = {f"{site[0]}{i}": site for site in ("eu", "us", "ap") for i in range(1, 6)}
SITES = sites.SiteMap("eu", ("eu", "us", "ap"), NODES)


def names(text: str) -> tuple[str, ...]:
    return tuple(text.split())


def subsets(of):
    return [set(some) for size in range(len(of) + 1) for some in combinations(of, size)]


def local_quorums(part):
    return [set(some) for some in combinations(part, levels.quorum(len(part)))]


LISTS = [
    names("e1 e2 e3 u1 u2 u3"),
    names("e1 e2 e3 u1"),
    names("e1 e2 u1 u2 u3 u4"),
    names("e1 e2 e3 u1 u2 a1 a2 a3"),
]


@pytest.mark.invariant("Z1")
@pytest.mark.parametrize("current", LISTS)
def test_any_two_vote_quorums_overlap(current):
    """Z1."""
    quorum = sites.vote_quorum(CONFIG, SITES, current)
    met = [some for some in subsets(current) if quorum.is_met(some)]
    assert min(map(len, met)) == quorum.size
    assert all(one & other for one, other in combinations(met, 2))


def test_two_sites_need_both_to_vote_and_three_need_two():
    assert not sites.vote_quorum(CONFIG, SITES, LISTS[0]).is_met(names("e1 e2 e3 u1"))
    assert sites.vote_quorum(CONFIG, SITES, LISTS[3]).is_met(names("e1 e2 a1 a2"))
    destroyed = SITES._replace(force_removed=frozenset(names("u1 u2 u3")))
    assert sites.vote_quorum(CONFIG, destroyed, LISTS[0]).is_met(names("e1 e2"))


@pytest.mark.invariant("V8", "Z2")
@pytest.mark.parametrize(
    ("current", "after", "me", "affected"),
    [
        ("e1 e2 e3 u1 u2 u3", "e1 e2 e3 u1 u2 u4", "u4", "us"),
        ("e1 e2 e3 u1 u2 a1 a2 a3", "e1 e2 e3 u1 u2 a1 a2 a3 a4", "a4", "ap"),
        ("e1 e2 e3 u1 u2 u3", "e1 e2 e3 u1 u2", "u1", "us"),
        ("e1 e2 e3 u1 u2 u3", "e1 e2 e3 u1 u2 u3 a1", "a1", "eu us"),
    ],
)
def test_a_move_overlaps_every_local_quorum_of_the_sites_that_it_affects(
    current, after, me, affected
):
    """Z2."""
    current, after = names(current), names(after)
    confirm = sites.confirm_quorum(CONFIG, SITES, current, after)
    (copy,) = sites.copy_quorums(CONFIG, SITES, current, after, me)
    assert list(SITES.split(copy.names)) == affected.split(), "nothing else crosses between sites"
    writes = [x for site in affected.split() for x in local_quorums(SITES.part(current, site))]
    for some, written in product(subsets(current), writes):
        assert not confirm.is_met(some) or some & written
        assert not copy.is_met(some) or (some | {me}) & written


@pytest.mark.invariant("Z2")
def test_a_retired_site_is_read_before_the_others_are_written():
    current, after = LISTS[3], names("u1 u2 a1 a2 a3")
    fetch, send = sites.copy_quorums(CONFIG, SITES, current, after, "a1")
    assert fetch.required == [(names("e1 e2 e3"), 2)]
    assert send.required == [(names("u1 u2"), 2), (names("a2 a3"), 1)]
    assert not sites.can_move(CONFIG, SITES, current, after, names("e1 e2 e3 a1 a2 a3"))


@pytest.mark.invariant("Z3")
@pytest.mark.parametrize(
    ("synced", "unsynced", "expected"),
    [
        ("e2 e3", "", True),
        ("e2 u1 u2 u3", "", False),
        ("u1 u2 u3", "", False),
        ("", "e2 e3", False),
        ("e2 u1", "e3", False),
        ("u1 u2", "e2 e3", True),
        ("", "e2 e3 u1 u2 u3", True),
    ],
)
def test_resync_needs_its_own_site_and_the_others_if_that_is_unsynced(synced, unsynced, expected):
    """Z3."""
    compared = dict.fromkeys(names(synced), True) | dict.fromkeys(names(unsynced), False)
    assert sites.has_resynced(CONFIG, SITES, LISTS[0], "e1", compared) is expected


def test_resync_waits_for_all_replicas_while_the_site_of_one_is_unknown():
    owners, compared = names("e1 e2 e3 x1"), {"e2": True, "e3": True}
    assert not sites.has_resynced(CONFIG, SITES, owners, "e1", compared)


@pytest.mark.parametrize(("n", "r", "w"), [(1, 0, 0), (2, 0, 0), (3, 0, 0), (3, 1, 3), (5, 0, 0)])
@pytest.mark.parametrize("removed", ["", "e2", "e1 e2 e3 e4 e5"])
def test_with_one_site_the_rules_are_counts(n, r, w, removed):
    config, current = Config(n=n, r=r, w=w), names("e1 e2 e3 e4 e5")[:n]
    one = sites.SiteMap("eu", ("eu",), {}, frozenset(names(removed)))
    after, voters = ("new", *current[1:]), sites.voters(current, one.is_force_removed)
    assert next_owners(one, current, after, bool) == next_step(current, after, bool)
    for some in subsets(voters):
        is_enough = len(some) >= sites.move_quorum(config, current, one.is_force_removed)
        assert sites.vote_quorum(config, one, current).is_met(some) == is_enough
        assert sites.confirm_quorum(config, one, current, after).is_met(some) == is_enough
        sources = sites.sources_needed(config, current, one.is_force_removed, "")
        is_enough = is_enough and len(some) >= sources
        assert sites.can_move(config, one, current, after, some) == is_enough
        peers = some - {"e1"}
        is_enough = len(peers) >= levels.sync_quorum_size(config, n) or peers == {*voters} - {"e1"}
        compared = dict.fromkeys(peers, True)
        assert sites.has_resynced(config, one, current, "e1", compared) == is_enough


def test_steps_change_one_site_and_retire_a_site_last_and_at_once():
    steps, goal = [names("e1 e2 e3 u1 u2 u3")], names("u4 u2 a1 a2")
    while step := next_owners(SITES, steps[-1], goal, lambda name: False):
        steps.append(step)
    changed = [{NODES[name] for name in {*one} ^ {*other}} for one, other in pairwise(steps)]
    assert changed == [{"ap"}, {"ap"}, {"us"}, {"us"}, {"eu"}]
    assert steps[-1] == goal
