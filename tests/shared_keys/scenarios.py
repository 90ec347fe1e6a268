"""Seeded random calls of up to twenty callers on one key, for `comparison`.

Each seed uses only some of the calls and options, which makes rare combinations more likely.
"""

import random
from dataclasses import dataclass
from itertools import count

import dynamo
from dynamo.core.base import messages as m
from dynamo.merge import newest
from tests.shared_keys.both_sides import BothSides, increment, union
from tests.shared_keys.comparison import Comparison
from tests.shared_keys.model.calls import MANY_SIBLINGS, Call
from tests.shared_keys.model.key import Key
from tests.shared_keys.model.reads import Caller, Scope
from tests.shared_keys.model.sets import SetCall
from tests.shared_keys.model.steps import require
from tests.shared_keys.stepping import AWAITED_WAYS, CONCURRENT_WAYS, FakeBackend, RingBackend

BACKENDS = {"ring": RingBackend, "fake": FakeBackend}
ACTIONS = 120
LOG_LINES = 80
TTLS = (2, 5, 20)
PAUSES = (1, 1, 2, 4, 8, 8, 31)
CALLS = (
    *("get", "get", "get_many", "read", "scan", "contains", "ttl"),
    *("put", "put", "put_many", "delete", "delete_many", "delete_all"),
    *("put_with_context", "delete_with_context", "put_without_context", "resolve"),
    *("add", "put_if_match", "delete_if_match", "touch", "pop", "setdefault"),
    *("modify", "modify_by_adding", "modify_existing"),
)
SET_CALLS = ("add_element", "add_element", "discard", "delete_set", "get", "read", "ttl")
NEED_AN_ENTRY = ("put_with_context", "delete_with_context", "put_if_match", "delete_if_match")
CALLERS = ("thread", "new thread", "request", "new request", "shared request", "session")


MERGES = (None, None, newest, max, union)


@dataclass(eq=False)
class Actor:
    """A thread or task. Only a task's tasks can make calls at once. `kind` is one of CALLERS."""

    name: str
    kind: str
    client: Client
    options: dict
    worker: object = None
    caller: Caller = None
    request: object = None
    pair: object = None


class Client:
    """A client, with the request and the session that some of its actors share."""

    def __init__(self, stepper, is_async):
        self.is_async, self.kv = is_async, stepper.client(is_async)
        self.threads = Scope()
        self.request, self.request_caller = dynamo.request(), Caller(Scope(), False)
        self.session, self.session_caller = dynamo.Session(), Caller(Scope(), False)


class Scenario:
    def __init__(self, seed, backend):
        self.rng = rng = random.Random(seed)
        key = Key(rng.random() < 0.25, rng.choice([None, None, None, 5]))
        self.comparison = Comparison(BACKENDS[backend](seed), key)
        self.has_groups = backend == "ring"  # a fake has no overlapping requests
        self.calls = [*self.some(CALLS, rng.choice([3, 5, 8, len(CALLS)])), "put", "get"]
        self.is_set = rng.random() < 0.1
        if self.is_set:
            self.calls, self.has_groups = SET_CALLS, False
        self.ttls = [None, *self.some(TTLS, rng.choice([0, 1, 3]))]
        self.numbers = count(1) if rng.random() < 0.6 else iter(lambda: rng.randint(1, 2), 0)
        self.loss_share, self.pause_share = (rng.choice([0, 0.03, 0.12]) for _ in range(2))
        self.overlap, self.pile_share = rng.choice([1, 2, 4, 20]), rng.choice([0, 0, 0.05])
        self.interruption_share, self.slow_share = rng.choice([0, 0.4]), rng.choice([0, 0.2])
        self.ways = ["direct", *self.some([*AWAITED_WAYS, *CONCURRENT_WAYS], rng.choice([0, 2, 8]))]
        stepper = self.comparison.stepper
        clients = [Client(stepper, rng.random() < 0.5) for _ in range(rng.randint(1, 4))]
        kinds, merges = self.some(CALLERS, rng.choice([1, 2, 6])), self.some(MERGES, 2)
        self.actors = []
        for number in range(rng.choice([2, 3, 5, 20])):
            index, kind, options = (
                rng.randrange(len(clients)),
                rng.choice(kinds),
                self.options(merges),
            )
            self.actors.append(Actor(f"c{index}.{number}", kind, clients[index], options))

    def some(self, choices, number):
        return self.rng.sample(choices, number)

    def options(self, merges):
        return {
            "merge": self.rng.choice(merges),
            "write_back": self.rng.choices([True, None, False], [6, 3, 1])[0],
            "plain_writes": self.rng.random() < 0.1,
        }

    # --- running

    def run(self):
        comparison, rng = self.comparison, self.rng
        for _ in range(ACTIONS):
            idle, active, roll = self.idle(), comparison.active, rng.random()
            if roll < self.pause_share:
                comparison.pass_time(rng.choice(PAUSES))
            elif idle and not self.is_set and roll > 1 - self.pile_share:
                self.burst(idle)
            elif idle and (not active or (len(active) < self.overlap and rng.random() < 0.5)):
                self.start(rng.choice(idle), rng.choice(self.calls))
            elif idle and rng.random() < self.interruption_share:
                self.interrupt(rng.choice(idle))
            else:
                self.step()
        self.finish_calls()
        self.end_conflict()

    def idle(self):
        waited_for = [pair for pair in self.comparison.active if pair.real.way in AWAITED_WAYS]
        return [actor for actor in self.actors if actor.pair not in waited_for]

    def step(self):
        """Send one request, or several writes at almost the same time."""
        rng = self.rng
        ready = [pair for pair in self.comparison.active if not pair.real.is_queued]
        first = rng.choice(ready)
        others = [pair for pair in ready if pair is not first and _never_waits(pair)]
        is_ordered = first.real.is_write and not first.real.ops[0].pin  # by the primary
        if self.has_groups and is_ordered and others and rng.random() < 0.5:
            self.comparison.step([first, *self.some(others, min(2, len(others)))])
        elif rng.random() < self.loss_share and first.name not in ("delete_all", "delete_set"):
            self.comparison.step([first], rng.choice(["request", "response"]))
        else:
            self.comparison.step([first])

    def interrupt(self, actor):
        """Make a whole call, and perhaps let most of a timeout pass, between two other requests."""
        comparison, rng = self.comparison, self.rng
        pair = self.start(actor, rng.choice(self.calls))
        while pair in comparison.active and not pair.real.is_queued:
            comparison.step([pair])
        if rng.random() < self.slow_share:
            comparison.pass_time(8)

    def finish_calls(self):
        while self.comparison.active:
            self.step()

    def burst(self, idle):
        """Add many siblings or, under last write wins, put many values in one millisecond."""
        comparison = self.comparison
        if comparison.key.last_write_wins and self.has_groups:
            pairs = [self.start(actor, "put_without_context") for actor in idle]
            comparison.step(pairs, interval=0)
        elif len(comparison.key.read().live) < 50:
            for _ in range(MANY_SIBLINGS + 2):
                comparison.step([self.start(idle[0], "put_without_context")])

    def end_conflict(self):
        """Readers that all follow the manual's recipe end a conflict (rule 4).

        That takes two rounds, and one more for each round in which a sibling expires.
        """
        comparison, self.loss_share = self.comparison, 0
        comparison.note("the writers have stopped")
        rounds = 2
        while rounds:
            comparison.conflicts.clear()
            before = comparison.key.read().live
            for actor in self.actors:
                actor.options = {**actor.options, "merge": None}
                self.start(actor, "get")
            self.finish_calls()
            rounds = rounds - 1 if comparison.key.read().live == before else 2
            for pair, error, read in comparison.conflicts[:]:
                actor = next(actor for actor in self.actors if actor.pair is pair)
                self.begin(actor, "resolve", error, read, union(read.values), None)
            self.finish_calls()
        require(not comparison.key.read().is_conflict, "the conflict has not ended")

    # --- starting a call

    def prepare(self, actor):
        """Give an actor the thread or task, and the request, of its next call."""
        stepper, client, kind = self.comparison.stepper, actor.client, actor.kind
        if actor.worker and kind == "new thread":
            stepper.stop(actor.worker)
        if not actor.worker or kind == "new thread":
            actor.worker = stepper.worker(client.is_async)
            actor.caller = None
        if kind == "shared request":
            actor.request, actor.caller = client.request, client.request_caller
        elif kind == "session":
            actor.caller = client.session_caller
        elif "thread" in kind and not actor.caller:
            actor.caller = Caller(client.threads, True)
        elif "request" in kind and (not actor.caller or kind == "new request"):
            actor.request, actor.caller = dynamo.request(), Caller(Scope(), False)

    def start(self, actor, name):
        rng, comparison = self.rng, self.comparison
        value, ttl = (next(self.numbers),), rng.choice(self.ttls)
        conflicts = [x for x in comparison.conflicts[-4:] if x[0] is actor.pair]
        if conflicts and "resolve" in self.calls:
            _, error, read = conflicts[0]
            value = rng.choice([union(read.values), increment(max(read.values))])
            return self.begin(actor, "resolve", error, read, value, rng.choice([None, ttl]))
        if name == "contains" and actor.client.is_async:
            name = "ttl"
        if name == "resolve" or (name in NEED_AN_ENTRY and not comparison.entries):
            name = "read"
        entry, read = rng.choice(comparison.entries[-3:] or [(None, None)])
        return self.begin(actor, name, entry, read, value, ttl)

    def begin(self, actor, name, source, read, value, ttl):
        if name != "resolve":  # which continues the request of its conflict
            self.prepare(actor)
        options, client = actor.options, actor.client
        kv = client.kv.bucket("default", merge=options["merge"])
        kv = kv.with_options(write_back=options["write_back"], plain_writes=options["plain_writes"])
        kind = SetCall if self.is_set else Call
        way, caller = self.way_of(actor), actor.caller
        if way != "direct" and caller.is_thread:
            caller = Caller(caller.scope, True, caller, is_awaited=way != "background")
        call = kind(self.comparison.key, caller, **options)
        if actor.kind == "session":
            kv, call.plain_writes = kv.with_session(client.session), False
        sides = getattr(BothSides(kv, call, source, read, value, ttl), name)()
        label = f"{actor.name} {name}({value}, ttl={ttl}) [{way}]"
        worker, scope = actor.worker, actor.request
        actor.pair = self.comparison.start(name, label, worker, scope, way, call, sides)
        return actor.pair

    def way_of(self, actor):
        """Choose how a task makes its call. Only lasting tasks outside requests do not wait."""
        if not actor.client.is_async:
            return "direct"
        return self.rng.choice(
            [x for x in self.ways if x in AWAITED_WAYS or actor.kind == "thread"]
        )


def _never_waits(pair):
    """Whether a request is a write that neither its client nor the node can delay."""
    op = pair.real.ops[0]
    return pair.real.is_write and op.ticket is None and op.mode != m.AUTO


def check(seed, backend, focus=None):
    """Run one scenario. Raises Mismatch, with the latest events, if the model disagrees."""
    scenario = Scenario(seed, backend)
    if focus:
        focus(scenario)
    comparison = scenario.comparison
    try:
        scenario.run()
    except Exception as error:
        key = comparison.key
        error.add_note("\n".join(f"{x.name}: {x.kind}, {x.options}" for x in scenario.actors))
        error.add_note("\n".join(comparison.log[-LOG_LINES:]))
        error.add_note(f"last write wins: {key.last_write_wins}; default TTL: {key.default_ttl}")
        error.add_note(f"reproduce: python -m tests.shared_keys --backend {backend} --seed {seed}")
        raise
    finally:
        comparison.stepper.close()
    return comparison
