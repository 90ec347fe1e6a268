"""What people see of the background repair of one node, and what they may change while it runs.

    STATUS repair     how old each comparison is, what differed, what it took, how fast it may go;
                      how far rows were read, what had rotted, and keys of which no good copy came
    CHANGE repair     {"do": "pause"}  {"do": "resume"}
                      {"do": "rate", "bytes_per_s": N}: trees are added up in proportion, too,
                      unless reads wait for them
                      {"do": "compare", "arcs": [ARC, ...]}; without arcs, all
                      {"do": "read"}: every row, from disk, without the pauses of `scrub`
                      {"do": "accept"}: people know of the keys that are gone (see `gaps`)

But for the last one a change holds until this node is started anew: a ring that was paused and
forgotten must not drift apart for ever. While paused, arcs that are not synced here go on (see
`exchange`), and so do moves, which have a rate of their own.
"""

from __future__ import annotations

from typing import Any

from dynamo.core.antientropy.exchange import Exchange
from dynamo.core.antientropy.gaps import Gaps
from dynamo.core.base.storage_keys import skey_arc, skey_key
from dynamo.core.cluster.ring import Table
from dynamo.core.cluster.verbs import Refusal
from dynamo.core.rows.replica import Replica
from dynamo.core.safety.scrub import Scrub

RATE_MIN = 1_000
LOST_MAX = 1_000  # keys that one answer names


class Repair:
    """The knobs of `exchange` and `scrub`, and their figures."""

    __slots__ = ("_exchange", "_gaps", "_me", "_replica", "_scrub", "_table", "_turn")

    def __init__(
        self, exchange: Exchange, scrub: Scrub, gaps: Gaps, replica: Replica, me: str, table: Table
    ) -> None:
        self._replica = replica
        self._turn = replica.turn
        self._me = me
        self._table = table
        self._exchange = exchange
        self._scrub = scrub
        self._gaps = gaps

    def view(self) -> dict[str, Any]:
        """The figures of all (arc, peer) pairs, and the pace."""
        exchange, stats, now_ms = self._exchange, self._exchange.stats, self._turn.now_ms
        return {
            "node": self._me,
            **self._pace(),
            **exchange.peer_progress.view(now_ms),
            "pulled": stats["exchange_pulled"],
            "pushed": stats["exchange_pushed"],
            "bytes": stats["exchange_bytes"],
            "compare_bytes": stats["compare_bytes"],
            "leaves": stats["leaves_differed"],
            "unsynced": sorted(exchange.sync_status.open),
            "missed": exchange.missed(exchange.sync_status.open),
            "scrub": self._scrub.report(),
            "lost": self._lost(),
            "gaps": self._gaps.view(),
        }

    def _lost(self) -> list[str]:
        """Full keys, in hex, that were set aside here, and of which nobody had a good copy."""
        registers, me = self._table.registers, self._me
        open_ = self._exchange.sync_status.open  # may yet be healed
        missing = [(skey, skey_arc(skey)) for skey in self._replica.missing]
        lost = [
            skey_key(skey).hex()
            for skey, arc in missing
            if me in registers[arc].readers and arc not in open_
        ]
        return lost[:LOST_MAX]

    def _pace(self) -> dict[str, Any]:
        pace = self._exchange.pace
        return {
            "paused": pace.paused,
            "rate_bytes_per_s": pace.rate,
            "slowed": round(pace.slowed, 1),
        }

    def change(self, body: dict[str, Any]) -> dict[str, Any]:
        """Do what somebody wants; raises Refusal where it makes no sense."""
        pace, what = self._exchange.pace, body.get("do")
        if what in ("pause", "resume"):
            pace.paused = self._scrub.paused = what == "pause"
        elif what == "rate":
            pace.set_rate(self._rate(body.get("bytes_per_s")))
        elif what == "compare":
            self._exchange.compare(self._arcs(body.get("arcs")), self._turn.now_ms)
        elif what == "read":
            self._scrub.hurry()
        elif what == "accept":
            self._gaps.accept()
        else:
            can = "pause, resume, rate, compare, read and accept"
            raise Refusal(f"repair cannot {what!r}: it can {can}")
        self._exchange.stir()
        return {"node": self._me, **self._pace()}

    def _rate(self, rate: Any) -> int:
        if type(rate) is not int or rate < RATE_MIN:
            raise Refusal(
                f"bytes_per_s must be a whole number of at least {RATE_MIN}, not {rate!r}; "
                "to stop repair, pause it"
            )
        return rate

    def _arcs(self, arcs: Any) -> list[int]:
        count = self._table.partitions
        if arcs is None:
            return list(range(count))
        if type(arcs) is not list or any(type(a) is not int or not 0 <= a < count for a in arcs):
            raise Refusal(f"arcs are a list of numbers from 0 to {count - 1}")
        return arcs
