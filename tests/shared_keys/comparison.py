"""Runs each call on a real client and on the model, and compares them after every request."""

from dataclasses import dataclass, field
from math import inf

import dynamo
from dynamo.core.base import messages as m
from tests.shared_keys.both_sides import KEY, Sides
from tests.shared_keys.model.key import Read, tick
from tests.shared_keys.model.sets import SetCall
from tests.shared_keys.model.steps import READ, WRITE, Raises, Request, Steps, require
from tests.shared_keys.stepping import TIMEOUT_S, SteppedCall, Stepper

TOLERANCE_S = 0.05  # the model stores a write when its response arrives
RESERVATION_S = 0.16  # after this, no request waits for an earlier one
STEP_S = 0.3
LATE_SHARE = 0.5


@dataclass(eq=False)
class Pair:
    """One call, as the client and as the model run it."""

    name: str
    label: str
    real: SteppedCall
    steps: Steps
    sides: Sides
    deadline: float
    awaited: str = ""  # READ or WRITE
    outcome: list = field(default_factory=list)  # the model's result or `Raises`, once it has one


class Comparison:
    """The state of both sides. `entries` and `conflicts` pair the results that later calls use."""

    def __init__(self, backend, key):
        self.stepper, self.key = Stepper(backend), key
        self.active, self.entries, self.conflicts, self.log = [], [], [], []
        self._refused = None  # the call for which the node may have reserved the key
        conflicts = "newest" if key.last_write_wins else "siblings"
        self.stepper.observer.set_properties(conflicts=conflicts, ttl=key.default_ttl)
        self.advance(1)

    def note(self, text):
        self.log.append(f"{self.stepper.now % 1000:7.3f} {text}")

    # --- time

    def advance(self, seconds):
        self.stepper.backend.advance(seconds)
        self.key.now = self.stepper.now

    def _avoid_boundaries(self):
        """Pass each moment at which a result changes, so that no request coincides with one."""
        while True:
            expiries = [version.expiry.at for version in self.key.versions]
            renewals = [at - (self.key.default_ttl or 0) for at in expiries]
            deadlines = [pair.deadline for pair in self.active]
            now, times = self.stepper.now, [*expiries, *renewals, *deadlines]
            near = [at - now for at in times if -TOLERANCE_S < at - now < STEP_S]
            if not near:
                self.key.now = now
                return
            self.advance(max(near) + 2 * TOLERANCE_S)

    def pass_time(self, seconds):
        self.advance(seconds)
        self._avoid_boundaries()
        self.note(f"{seconds} s have passed")
        self.compare_key()

    # --- calls

    def start(self, name, label, worker, scope, way, steps, sides):
        self._avoid_boundaries()
        self.note(f"{label} begins")
        steps.began = tick()
        real = self.stepper.start(worker, sides.real, scope, way)
        if real.is_done:
            raise real.error
        pair = Pair(name, label, real, steps, sides, self.key.now + TIMEOUT_S)
        self.active.append(pair)
        self._tell_model(pair, None)
        return pair

    def step(self, pairs, loses="", interval=0.001):
        """Send the next request of each call. `loses` may be "request" or "response"."""
        self._avoid_boundaries()
        first, stepper = pairs[0], self.stepper
        if first.real.is_write and (len(pairs) > 1 or self._refused not in (None, first)):
            self.advance(RESERVATION_S)
            self._refused = None
        if expired := [x for x in pairs if x.real.ops[0].deadline_ms <= x.real.gate.clock.now_ms]:
            pairs, loses = expired[:1], "request"
        if loses == "request":
            stepper.drop(pairs[0].real)
        else:
            stepper.send([pair.real for pair in pairs], interval if len(pairs) > 1 else 0)
        self.key.now = stepper.now
        for pair in pairs:
            self._finish_request(pair, loses)
        self.compare_key()

    def _finish_request(self, pair, loses):
        real, op = pair.real, pair.real.ops[0]
        kind, is_stored = WRITE if real.is_write else READ, type(op.response) is m.PutOk
        if type(op.response) is m.Conflict:
            self._refused = pair
        if loses == "response":
            self.stepper.drop_response(real)
        has_continued = self.stepper.resume(real)
        if has_continued and not isinstance(real.error, dynamo.QuorumTimeout):
            loses = ""  # the read has been retried
        if has_continued and pair.name == "scan":
            pair.steps.began = tick()  # it has read the key after listing it
        while is_stored and not real.is_done and isinstance(pair.steps, SetCall):
            self.stepper.send([real])  # the delete of a changed set is one step of the model
            self.stepper.resume(real)
        is_late = self.key.now > pair.deadline - (1 - LATE_SHARE) * TIMEOUT_S
        is_forced = kind == WRITE and op.mode != m.AUTO
        request = Request(is_stored, bool(loses), real.is_done, is_late, is_forced)
        facts = [name for name, is_true in request._asdict().items() if is_true]
        self.note(f"{pair.label}: {kind} {' '.join(facts)}")
        require(kind in pair.awaited, f"the model expects {pair.awaited or 'no further request'}")
        if (error := type(real.error).__name__) in pair.steps.gives_up_with:
            require(is_late and not is_stored, "it has given up too early")
            pair.outcome = [Raises(error)]
        else:
            self._tell_model(pair, request)
        if real.is_done:
            self.active.remove(pair)
            pair.steps.caller.finish()
            self._compare_results(pair)

    @staticmethod
    def _tell_model(pair, request):
        try:
            pair.awaited = pair.sides.expected.send(request)
        except StopIteration as stop:
            pair.awaited, pair.outcome = "", [stop.value]
        except Raises as error:
            pair.awaited, pair.outcome = "", [error]

    # --- comparing

    def _compare_results(self, pair):
        result, error = pair.real.result, pair.real.error
        if error is not None and not isinstance(error, dynamo.DynamoError):
            raise error
        self.note(f"{pair.label} -> {error or result!r}")
        require(pair.outcome, f"the call has ended, but the model expects a {pair.awaited}")
        (expected,) = pair.outcome
        if isinstance(expected, Raises):
            name, *read = expected.args
            require(isinstance(error, getattr(dynamo, name)), f"it must raise {name}")
            if read:
                require(error.siblings == read[0].values, f"the siblings are {read[0].values}")
                self.conflicts.append((pair, error, read[0]))
        elif isinstance(expected, Read) and error is None:
            self._compare_entry(result, expected)
            self.entries.append((result, expected))
        else:
            if isinstance(expected, float) and isinstance(result, float):
                expected = result if abs(result - expected) < TOLERANCE_S else expected
            is_equal = error is None and pair.sides.convert(result) == expected
            require(is_equal, f"it must return {expected}")

    def compare_key(self):
        with dynamo.request():
            entry = self.stepper.observer.read(KEY, r="all")
        self.note(f"    the key holds {entry.siblings}")
        self._compare_entry(entry, self.key.read())
        lead = max(entry.stamps, default=0) - self.key.now
        require(lead < 0.003, f"a timestamp is {lead:.3f} s ahead of the clock")

    def _compare_entry(self, entry, read):
        require(entry.siblings == read.values, f"the key must hold {read.values}")
        require(entry.conflict == read.is_conflict, f"conflict must be {read.is_conflict}")
        expires_at = entry.expires_at or inf
        is_close = expires_at == read.expires_at or abs(expires_at - read.expires_at) < TOLERANCE_S
        require(is_close, f"it expires at {expires_at % 1000}, not {read.expires_at % 1000}")
