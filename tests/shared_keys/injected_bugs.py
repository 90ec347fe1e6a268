"""Faults that the client has had. Each function patches one back in, for `test_model`."""

from msgspec.structs import replace

from dynamo.client.calls import conditional, modifying, write_back, writing
from dynamo.client.calls.responses import Expiry, left_ms
from dynamo.client.causality import tasks, uncertain_puts
from dynamo.client.causality.caller_contexts import CallerContexts
from dynamo.client.causality.own_puts import OwnPuts
from dynamo.client.errors import KeyMissing
from dynamo.client.protocol.params import PutParams
from dynamo.core.base import messages as m
from dynamo.core.coordinator import put_decision
from dynamo.core.coordinator.fanout import Fanout
from dynamo.core.values import dvv, expiry
from dynamo.core.values.intents import Action
from dynamo.core.values.last_write_wins import TimestampIncrements
from dynamo.testing import fakestore
from tests.shared_keys.both_sides import union


def write_back_is_newer_than_its_siblings(patch):
    patch.setattr(write_back, "as_rewrite", lambda params, read: params)


def last_merge_of_modify_is_newer_than_its_siblings(patch):
    patch.setattr(PutParams, "as_rewrite", lambda params, stamp_ms: params)


def modify_forces_its_write_under_last_write_wins(patch):
    get, may_force, modes = fakestore.FakeStore._get, modifying._Modification.may_force, [None]

    def without_mode(*arguments):
        response = get(*arguments)
        modes[0] = response.last_write_wins
        return replace(response, last_write_wins=None)

    def also_in_that_mode(*arguments):
        return bool(modes[0]) or may_force(*arguments)

    patch.setattr(fakestore.FakeStore, "_get", without_mode)
    patch.setattr(modifying._Modification, "may_force", also_in_that_mode)


def timed_out_put_is_replaced_with_what_only_it_had_read(patch):
    patch.setattr(uncertain_puts, "_covers", lambda context, basis: True)


def timed_out_put_stays(patch):
    patch.setattr(uncertain_puts.UncertainPuts, "ids", lambda *arguments: ())


def timestamp_increases_with_every_put(patch):
    patch.setattr(TimestampIncrements, "stamp_after", lambda _, key, highest, first: highest + 1)


def equal_resolutions_conflict(patch):
    resolve = writing.resolve

    def without_payloads(calls, key, value, conflict, ttl):
        values = [[stamp_ms, b"", *rest] for stamp_ms, _, *rest in conflict.values]
        return resolve(calls, key, value, replace(conflict, values=values), ttl)

    patch.setattr(writing, "resolve", without_payloads)


def rewrite_restarts_an_expired_ttl(patch):
    def of(response):
        ttl_ms = left_ms(response.values)
        return Expiry(m.KEEP_TTL if ttl_ms else m.NO_TTL, ttl_ms) if response.values else Expiry()

    patch.setattr(Expiry, "of", of)
    patch.setattr(expiry, "_last_expired", lambda values, now_ms: [])


def put_leaves_overlapping_own_puts(patch):
    patch.setattr(OwnPuts, "context_for", lambda _, basis: basis)


def response_hides_a_sibling_that_a_later_put_replaced(patch):
    respond = Fanout._respond

    def with_current_ids(fanout, op):
        op.replication.hidden_ids = fanout._replica.superseded_ids
        respond(fanout, op)

    patch.setattr(Fanout, "_respond", with_current_ids)


def touch_revives_an_expired_value(patch):
    patch.setattr(put_decision.Row, "visible", lambda row, bucket: dvv.live(row.clock, 0))


def must_exist_is_checked_only_by_the_read(patch):
    patch.setattr(Action.IF_EXISTS, "flags", m.IF_SAME)


def must_exist_only_guards_the_function(patch):
    def modify_existing(calls, key, change, options, merge, is_bulk):
        def guarded(value):
            if value is None:
                raise KeyMissing("no value")
            return change(value)

        return modifying.modify(calls, key, guarded, None, options, merge)

    patch.setattr(conditional, "modify_existing", modify_existing)


def rewrite_undoes_a_delete(patch):
    patch.setattr(put_decision, "may_add_sibling", lambda *arguments: True)


def plain_put_replaces_siblings_that_another_thread_read(patch):
    read = CallerContexts.read

    def as_one_value(contexts, key, began, context, values=1):
        read(contexts, key, began, context)

    patch.setattr(CallerContexts, "read", as_one_value)


def modify_forces_a_sibling_that_its_merge_discards(patch):
    for check in "keeps_both_changes", "keeps_equal_changes":
        patch.setattr(modifying, check, lambda *arguments: True)


def calls_of_awaited_tasks_do_not_count(patch):
    patch.setattr(CallerContexts, "_inherit", lambda *arguments: None)


def background_task_counts_as_awaited(patch):
    patch.setattr(tasks, "_is_one_call", lambda task: True)


def task_does_not_know_its_parent(patch):
    patch.setattr(tasks, "ANCESTORS_MAX", 0)


def delete_returns_although_a_value_stays(patch):
    patch.setattr(writing, "_refuse_incomplete_delete", lambda *arguments: None)


def late_modifications(scenario):
    """Make it likely that `modify` adds a sibling, and that a put precedes its last merge."""
    if not scenario.is_set:
        scenario.calls = ["modify_by_adding", "put_without_context", "read"]
    scenario.slow_share, scenario.overlap = 0.2, 4
    scenario.pause_share = scenario.loss_share = 0
    for actor in scenario.actors:
        actor.options["merge"] = union


# Changes to the scenarios of bugs that random ones reach too rarely.
FOCUS = {last_merge_of_modify_is_newer_than_its_siblings: late_modifications}

# The backend on which the search for each bug runs. A fake is faster, but has no nodes.
BUGS = {
    write_back_is_newer_than_its_siblings: "fake",
    last_merge_of_modify_is_newer_than_its_siblings: "fake",
    modify_forces_its_write_under_last_write_wins: "fake",
    timed_out_put_is_replaced_with_what_only_it_had_read: "fake",
    timed_out_put_stays: "fake",
    timestamp_increases_with_every_put: "ring",
    equal_resolutions_conflict: "fake",
    rewrite_restarts_an_expired_ttl: "fake",
    put_leaves_overlapping_own_puts: "fake",
    response_hides_a_sibling_that_a_later_put_replaced: "ring",
    touch_revives_an_expired_value: "fake",
    must_exist_is_checked_only_by_the_read: "fake",
    must_exist_only_guards_the_function: "fake",
    rewrite_undoes_a_delete: "fake",
    modify_forces_a_sibling_that_its_merge_discards: "fake",
    calls_of_awaited_tasks_do_not_count: "fake",
    background_task_counts_as_awaited: "fake",
    task_does_not_know_its_parent: "fake",
    delete_returns_although_a_value_stays: "fake",
    plain_put_replaces_siblings_that_another_thread_read: "fake",
}
