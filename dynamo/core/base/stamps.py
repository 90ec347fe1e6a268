"""Finds the age of a client's requests, and rejects those that may have outlived their timeout.

A node remembers a superseded put id for only twice the longest timeout (D5), so a put that arrives
later could revive a deleted key. A client therefore *stamps* each frame with its receiver's boot
and time: those of a response, plus the time since then (see `client.protocol.node_clock`).

    the stamp                                       a write      any other request
    is younger than the request's timeout           is served    is served
    is older                                        BAD_STAMP    BAD_STAMP
    is missing, in the future or of another boot    BAD_STAMP    is served, as if just sent

The response carries a fresh stamp, with which the client sends the request again. Clients of 0.10.0
and admin commands send their own time instead, from which `DelayEstimator` estimates the age.

A node stamps the puts that it forwards, with what `DelayEstimator` knows of the receiver. That time
can be early by a whole round trip, so it is compared only with the longest timeout.
"""

from __future__ import annotations

from typing import NamedTuple

from dynamo.core.base import messages as m
from dynamo.core.base.frames import DelayEstimator, Frame

AHEAD_MS_MAX = 100  # a client adds a round trip, which may have been slower than this frame
SENDER_CHARACTERS_MAX = 64
WRITES: m.Kinds = frozenset((m.Put, m.Change))


def stamped_boot(boot: int) -> int:
    """Return the `boot` of a frame that is stamped for this boot of its receiver, or 0 for none."""
    return ~boot


def rejection(req: int) -> m.Failed:
    """Return the response to a request whose stamp is unusable."""
    return m.Failed(req=req, code=m.BAD_STAMP, text="the request may have outlived its timeout")


def may_be_late(forward: m.Forward, own_boot: int, now_ms: int, timeout_ms_max: int) -> bool:
    """Whether a forwarded request may be older than any timeout."""
    boot, sent_ms = forward.stamp or (own_boot, now_ms)
    return boot != own_boot or now_ms - sent_ms >= timeout_ms_max


class Admitted(NamedTuple):
    """The requests of a frame that may be served, and the responses to the others."""

    sent_at_ms: int
    requests: list[m.Request]
    rejections: list[m.Failed]


class StampCheck:
    """Checks the frames that one run of a node receives from clients."""

    def __init__(self, timeout_ms_max: int) -> None:
        self._timeout_ms_max = timeout_ms_max
        self._estimator = DelayEstimator()

    def admit(self, frame: Frame, own_boot: int, now_ms: int) -> Admitted:
        """Divide the requests of a frame that has just arrived."""
        sender, boot, sent_ms, requests = frame
        if boot >= 0:
            age_ms = self._estimator.age_ms(sender[:SENDER_CHARACTERS_MAX], boot, sent_ms, now_ms)
            return Admitted(now_ms - age_ms, requests, [])
        age_ms = now_ms - sent_ms
        if boot != stamped_boot(own_boot) or age_ms < -AHEAD_MS_MAX:
            age_ms, rejected = 0, [x.req for x in requests if type(x) in WRITES]
        elif age_ms <= 0:
            return Admitted(now_ms, requests, [])
        else:
            is_too_old = age_ms >= self._timeout_ms_max
            rejected = [x.req for x in requests if is_too_old or age_ms >= x.timeout_ms]
        if not rejected:
            return Admitted(now_ms - age_ms, requests, [])
        numbers = set(rejected)
        served = [request for request in requests if request.req not in numbers]
        return Admitted(now_ms - age_ms, served, [*map(rejection, rejected)])
