"""Error codes, and ring changes that a script can repeat."""

from __future__ import annotations

import json
import pickle
import re
from typing import get_args

import pytest

import dynamo
import dynamo.admin
from dynamo.admin import AdminError, Refused, TaskEnded, Unfinished, Unhealthy
from dynamo.admin.progress import wait_until
from dynamo.cli.group import dispatch
from dynamo.core.base.reports import ErrorCode

pytestmark = pytest.mark.thorough


def code_of(step, *arguments, **options):
    with pytest.raises(AdminError) as raised:
        step(*arguments, **options)
    return raised.value.code


def repeat(admin, step, *arguments, **options):
    """Apply a change, and check that only the form with `if_needed` can be repeated."""
    step(*arguments, **options, if_needed=True)
    assert admin.apply(120, allow_data_loss=True).state == "done"
    step(*arguments, **options, if_needed=True)
    assert admin.apply(120) is None


def await_down(admin, names):
    def are_down():
        return all(x.state == "down" for x in admin.status().nodes if x.name in names)

    assert wait_until(are_down, 60, 0.1)


def test_every_code_is_explained():
    terms = " ".join(re.findall(r"- (`.*?):", AdminError.__doc__))
    assert sorted(re.findall(r"`(\w+)`", terms)) == sorted(get_args(ErrorCode))


def test_a_code_survives_pickling():
    errors = Refused("x", code="unsafe"), TaskEnded("x"), Unfinished("x"), Unhealthy("x")
    codes = [pickle.loads(pickle.dumps(error)).code for error in errors]
    assert codes == ["unsafe", "task_ended", "timeout", "unhealthy"]


@pytest.mark.net
def test_finished_steps_differ_from_failures(capsys):
    with dynamo.local(nodes=3, partitions=8, durability="memory") as ring:

        def run(*words):
            code = dispatch(["cluster", *words, "--json", "--url", ring.url])
            printed = capsys.readouterr()
            return code, json.loads(printed.out or printed.err)

        with dynamo.admin.connect(ring.url, timeout=10) as admin:
            assert code_of(admin.join, "n1") == code_of(admin.replicas, 3) == "already_done"
            assert code_of(admin.scatter_width, None) == "already_done"
            assert code_of(admin.plan) == "nothing_staged"
            for options in {}, {"if_needed": True}:
                assert code_of(admin.join, "n1", weight=2, **options) == "wrong_state"
                assert code_of(admin.join, "n1", site="us", **options) == "wrong_state"
                assert code_of(admin.replace, "n1", "n2", **options) == "wrong_state"
                assert code_of(admin.leave, "mistyped", **options) == "not_found"
                assert code_of(admin.replicas, 0, site="mistyped", **options) == "not_found"
                assert code_of(admin.remove, "n2", **options) == "node_up"

            admin.reweight("n1", 2)
            plan = admin.plan()
            admin.reweight("n1", 1, if_needed=True)
            assert admin.apply(60) is None, "the staged weight was discarded"
            admin.reweight("n1", 3)
            assert code_of(admin.commit, plan) == "stale_plan"
            admin.clear()

        code, error = run("join", "n1")
        assert (code, error["error"], error["code"]) == (8, "Refused", "already_done")
        for words in ["join", "n1"], ["replicas", "3"], ["scatter-width", "off"]:
            assert run(*words, "--if-needed") == (0, {"staged": [], "unchanged": True})
            assert run(*words, "--if-needed", "--dry-run")[1]["unchanged"]
        assert "would_stage" in run("reweight", "n1", "2", "--if-needed", "--dry-run")[1]
        assert dispatch(["tasks", "c99", "--json", "--url", ring.url]) == 2
        assert json.loads(capsys.readouterr().err)["code"] == "not_found"
        assert run("commit", "--yes")[1]["code"] == "nothing_staged"
        assert run("commit", "--yes", "--wait", "--if-needed") == (0, {"plan": "", "staged": []})
        assert run("commit", "abcd", "--if-needed")[0] == 8
        assert "unchanged" not in run("reweight", "n1", "2", "--if-needed")[1]
        assert run("commit", "--if-needed")[1]["code"] == "needs_confirmation"


@pytest.mark.heavy
@pytest.mark.net
def test_every_change_of_a_node_can_be_repeated():
    with dynamo.local(nodes=3, partitions=8) as ring:
        with ring.client(timeout=30) as kv:
            kv.put_many(items := {f"k{i}": i for i in range(40)}, w="all")
        with dynamo.admin.connect(ring.url_of("n1"), timeout=10) as admin:
            repeat(admin, admin.join, ring.add_node(), weight=2)
            repeat(admin, admin.reweight, "n4", 1)
            repeat(admin, admin.replace, "n2", ring.add_node())
            assert code_of(admin.leave, "n2") == "already_done"
            repeat(admin, admin.replicas, 2)
            repeat(admin, admin.leave, "n5")
            repeat(admin, admin.replicas, 3)
            admin.join(ring.add_node())
            ring.pause("n6")
            task = admin.commit(admin.plan())
            assert code_of(admin.apply, 0.2) == "timeout"
            ring.resume("n6")
            again = admin.apply(120)
            assert again is None or again.id == task.id
            ring.kill("n3")
            await_down(admin, ["n3"])
            assert code_of(admin.leave, "n3", if_needed=True) == "node_down"
            repeat(admin, admin.remove, "n3")
            assert code_of(admin.remove, "n3", discard=True, if_needed=True) == "wrong_state"
            words = ["cluster", "remove", "n3", "--yes", "--if-needed", "--url", ring.url_of("n1")]
            assert dispatch(words) == 0
        with ring.client(timeout=30) as kv:
            assert {key: kv[key] for key in items} == items


@pytest.mark.heavy
@pytest.mark.net
def test_the_removal_of_a_site_can_be_repeated():
    with dynamo.local(sites={"eu": 1, "us": 1}, n=1, partitions=8) as ring:
        url = ring.url_of("n1")
        with dynamo.admin.connect(url, timeout=10) as admin:
            admin.join("n2", site="us", if_needed=True)
            admin.join("n1", site="eu", if_needed=True)
            assert admin.apply(60) is None
            ring.kill("n2")
            await_down(admin, ["n2"])
            repeat(admin, admin.remove_site, "us", force=True)
            assert code_of(admin.remove_site, "us", force=True) == "already_done"
            assert code_of(admin.remove_site, "uk", force=True, if_needed=True) == "not_found"
        assert dispatch(["cluster", "replicas", "us=0", "--if-needed", "--url", url]) == 0
        words = ["cluster", "remove", "--site", "us", "--force", "--yes", "--if-needed"]
        assert dispatch([*words, "--url", url]) == 0
