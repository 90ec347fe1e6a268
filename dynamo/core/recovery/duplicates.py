"""Detects two processes with the same node name and stops one from serving.

A cloned machine, restored volume, copied directory or duplicate container has the cluster secret
and the node's name. Confusing it with the original loses writes. Two processes cannot share an
address, so a name seen at a new address is checked with the old one. A process announces itself
with:

    CLAIM  name rank ident answers number incarnation host client_port peer_port

A node relays a claim once to every address it knows for that name, so duplicates are found even if
they cannot reach each other. It also notifies the old address when an address changes. The process
with the lower rank continues:

    a number    its boot number when the cluster admitted it (see `rollback`); the earlier wins
    SUCCESSOR + the same, for a process that started at a new address, or from an old or empty disk.
                The number of an old copy can be lower than that of an original that has restarted
    ALONE +     either of these, for a process that serves unconfirmed, as in a network partition
    ASKING      it has just started and is not serving
    REFUSED     it has yielded, and the other process missed nothing or has been informed
    YIELDED     it has yielded, and may have accepted writes that the other process lacks

A node also sends claims to unresponsive peers, which may be using the address of a stopped clone
and treating this node as an earlier boot of it.

A process that starts at a new address sends only claims until others have had time to respond, so a
clone started next to its original changes nothing. A process yields only to one that has responded
to it, because a delayed claim may outlive its sender. After yielding, it exits for a restart only
when the other has been silent for minutes. Otherwise a clone could replace a node that is just
restarting.

Only claims from members and from processes with the same name are trusted, so a removed node cannot
make others yield. With authentication, a name is as trustworthy as its access key.

A process cloned with its memory, such as a resumed virtual machine, has the same ident and address
and cannot be detected.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from dynamo.core.base import messages as m
from dynamo.core.base.messages import Malformed, Message
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.spaces import META
from dynamo.core.base.trust import DUPLICATE_AT_START, DUPLICATE_LATER, NEW_ADDRESS, Phase
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.failure_detector import UP, FailureDetector
from dynamo.core.cluster.items import COUNTER_MAX, EPOCH_BITS, JUMP_MAX, KINDS, NAME

SUCCESSOR, ALONE = COUNTER_MAX // 2, COUNTER_MAX
ASKING, REFUSED, YIELDED, ADDRESS_REPORT = (2 * COUNTER_MAX + step for step in range(4))

PEERS_MAX = 16  # maximum peers that one claim is sent to
ASK_EVERY_MS = 100
REMIND_ROUNDS = 2  # gossip rounds between claims to silent peers, or after yielding
FRESH_MS = 10_000  # how long a claim is reported as a duplicate
ADDRESSES_MAX = 8  # maximum addresses remembered per name
NAMES_MAX = 256
GONE_MS = 300_000  # the other process is considered gone after this long without a response


def _check(claim: m.Claim) -> None:
    """Raise Malformed if a claim is invalid."""
    numbers = (claim.rank, claim.ident, claim.answers, claim.number)
    ports = (claim.client_port, claim.peer_port)
    try:
        KINDS["n"].parse((claim.incarnation, claim.host, *ports, ""))
    except ValueError:
        raise Malformed("CLAIM has an invalid address") from None
    if not NAME.fullmatch(claim.name) or not all(0 <= x < 4 * COUNTER_MAX for x in numbers):
        raise Malformed("CLAIM has an invalid node name")


class DuplicateDetector:
    """Tracks competing claims to this node's name and to other members' names."""

    def __init__(self, context: NodeContext, ident: int) -> None:
        """`ident` is the random part of this process's boot id."""
        self._store = context.store
        self._outbox = context.outbox
        self._trust = context.trust
        self._cluster = context.component(ClusterState)
        self._detector = context.component(FailureDetector)
        self._remind_ms = REMIND_ROUNDS * context.config.gossip_ms
        self._answer_ms = context.config.probe_timeout_ms
        self._ident = ident
        self._me = me = self._cluster.me
        self.rank = ASKING
        # A node with an empty or old disk may know the ring only through its seed addresses.
        self.seeds: Callable[[], list[str]] = list
        self.yielded_to: m.Claim | None = None
        # The claim of a process that served under this name and yielded. `rollback` consumes it.
        self.rival_claim: m.Claim | None = None
        self.has_seen_other_address = False  # in a claim to this node's name, or a peer's report
        self._yielded_idents: dict[int, None] = {}
        # peer address -> (ident of the process there, earliest time to respond to it again)
        self._answered: dict[str, tuple[int, int]] = {}
        self._yielded_ms = 0
        self._heard_ms = 0  # last response from the process that this one yielded to
        # A report that peers know this node at another address, and the deadline for a process at
        # that address to respond.
        self._address_report: tuple[m.Claim, int] | None = None
        # name -> client address -> (claim, time received)
        self._heard: dict[str, dict[str, tuple[m.Claim, int]]] = {}
        self._known: dict[str, str] = {}  # name -> peer address at the last `follow`
        own = f"@{me.host}:{me.peer_port}"
        before = context.store.get(META, b"place")
        last = before.decode() if before is not None else self._cluster.previous_address
        self._addresses = [last] if last not in ("", own) else []
        if self._addresses:
            self._trust.report(NEW_ADDRESS)
        self._until_ms = context.started_ms + context.config.probe_timeout_ms
        self._due_ms = context.started_ms

    # --- this process -----------------------------------------------------------------------------

    @property
    def name(self) -> str:
        """The node name that this process claims or has yielded."""
        return self._me.name

    def is_checking(self, now_ms: int) -> bool:
        """Return whether a process at this node's previous address may still respond."""
        return self._trust.phase is Phase.CLAIMING and now_ms < self._until_ms

    def _own_claim(self, answers: int) -> m.Claim:
        number = self._cluster.boots[self._me.name].number
        incarnation = self._cluster.records[self._me.name].incarnation
        return m.Claim(
            name=self._me.name,
            rank=self.rank,
            ident=self._ident,
            answers=answers,
            number=number,
            incarnation=incarnation,
            host=self._me.host,
            client_port=self._me.client_port,
            peer_port=self._me.peer_port,
        )

    def run(self, now_ms: int) -> None:
        """Send the claims that are due."""
        if now_ms >= self._due_ms:
            soon = now_ms < self._until_ms and not self._trust.is_duplicate
            self._due_ms = now_ms + (ASK_EVERY_MS if soon else self._remind_ms)
            if self.rank >= ASKING:
                self._send_claim(self._cluster.peers(), self._addresses + self.seeds())
            elif unheard := self._unheard():
                self._send_claim(unheard, self._addresses + self.seeds())
        if self._address_report is not None and now_ms >= self._address_report[1]:
            self.rival_claim, self._address_report = self._address_report[0], None

    def _unheard(self) -> list[str]:
        """Return the unresponsive peers, which may be using another address for this node."""
        detector = self._detector
        ignoring = detector.one_way & detector.outsiders  # members that this node has yet to know
        return [x for x, state in detector.states().items() if state is not UP or x in ignoring]

    def next_due_ms(self) -> int:
        """Return when `run` is next due."""
        due_ms = self._due_ms
        if self._trust.phase is Phase.CLAIMING:
            due_ms = min(due_ms, self._until_ms)
        return due_ms if self._address_report is None else min(due_ms, self._address_report[1])

    def admit(self, number: int, alone: bool, had_other_boot: bool) -> None:
        """Start serving. `alone` means without confirmation from peers.

        `had_other_boot` means that peers remember a run that this disk does not.
        """
        if not self._trust.is_duplicate and (
            self.rank == ASKING or (self.rank >= ALONE and not alone)
        ):
            is_successor = had_other_boot or bool(self._addresses)
            self.rank = number + (SUCCESSOR if is_successor else 0) + (ALONE if alone else 0)
            address = f"@{self._me.host}:{self._me.peer_port}".encode()
            if self._store.get(META, b"place") != address:
                self._store.put(META, b"place", address)

    def filter_outbox(self, outbox: list[tuple[Any, Message]]) -> list[tuple[Any, Message]]:
        """Filter outgoing messages to those allowed for a process that is not admitted."""
        return [x for x in outbox if type(x[0]) is bytes or isinstance(x[1], m.Claim)]

    def _send_claim(self, peers: list[str], addresses: Iterable[str], answers: int = 0) -> None:
        message = self._own_claim(answers)
        for receiver in dict.fromkeys([*peers[:PEERS_MAX], *addresses]):
            self._outbox.append((receiver, message))

    # --- incoming claims

    def on_claim(self, sender: str, claim: m.Claim, sent_at_ms: int) -> None:
        """Handle a direct or relayed claim to a node name."""
        _check(claim)
        # A node that does not know all members yet must still learn its previous address.
        may_be_member = not self._cluster.confirmed or sender not in self._cluster.desired_statuses
        informs = claim.rank == ADDRESS_REPORT and may_be_member
        if sender != claim.name and not self._cluster.is_member(sender) and not informs:
            return
        if claim.name != self._me.name:
            self._note(claim, sent_at_ms)
            if sender == claim.name:
                self._relay(claim)
            return
        own = self._own_claim(0)
        if (
            claim.number - own.number > JUMP_MAX << EPOCH_BITS
            or claim.incarnation - own.incarnation > JUMP_MAX
        ):
            raise Malformed("CLAIM has a counter that is too far ahead")
        if claim.ident != self._ident and claim.client != own.client:
            self._on_rival_claim(claim, sent_at_ms)

    def _note(self, claim: m.Claim, now_ms: int) -> bool:
        """Record a claim, and return whether its address is new for that name."""
        if claim.name not in self._heard and len(self._heard) >= NAMES_MAX:
            del self._heard[next(iter(self._heard))]
        addresses = self._heard.setdefault(claim.name, {})
        known = claim.client in addresses
        if not known and len(addresses) >= ADDRESSES_MAX:
            del addresses[next(iter(addresses))]
        addresses[claim.client] = (claim, now_ms)
        return not known

    def _relay(self, claim: m.Claim) -> None:
        """Relay a claim to the name's other addresses, and tell the sender the registered one."""
        addresses = [other.place for other, _ in self._heard[claim.name].values()]
        if known := self._address_of(claim.name):
            addresses.append(known)
        for address in dict.fromkeys(addresses):
            if address != claim.place:
                self._outbox.append((address, claim))
        if known != claim.place and claim.rank <= ASKING:
            self._report_address(claim.name, claim.place, claim.ident)

    def _report_address(self, name: str, receiver: str, ident: int | None = None) -> None:
        """Tell a process the address that the cluster state has for its name.

        `ident` identifies that process. If the recorded boot is another's, the number is raised
        by one, so that a process whose boot number is equal also replaces it.
        """
        record = self._cluster.records.get(name)
        if record is not None:
            boot = self._cluster.boots.get(name)
            number = 0 if boot is None else boot.number + (ident not in (None, boot.ident))
            report = m.Claim(
                name=name,
                rank=ADDRESS_REPORT,
                ident=0,
                answers=0,
                number=number,
                incarnation=record.incarnation,
                host=record.host,
                client_port=record.client_port,
                peer_port=record.peer_port,
            )
            self._outbox.append((receiver, report))

    def _on_rival_claim(self, claim: m.Claim, now_ms: int) -> None:
        """Handle another process's claim to this node's name."""
        self.has_seen_other_address = True
        if (
            claim.rank != ADDRESS_REPORT
            and self._note(claim, now_ms)
            and not self._trust.is_duplicate
        ):
            self._cluster.events.append(("runs twice", self._own_claim(0).client, claim.client))
        if self._trust.is_duplicate:
            if claim.answers == self._ident:
                self._heard_ms = now_ms
                if now_ms - self._yielded_ms > self._remind_ms:
                    self.rank = REFUSED  # the other process now knows that it may lack writes
        elif claim.answers == self._ident and self._is_outranked_by(claim):
            self._yield_to(claim, now_ms)
        else:
            self._answer(claim, now_ms)
            if claim.rank in (REFUSED, YIELDED):
                self._address_report = None
                if claim.rank == YIELDED and claim.ident not in self._yielded_idents:
                    if len(self._yielded_idents) >= ADDRESSES_MAX:
                        self._yielded_idents.clear()
                    self._yielded_idents[claim.ident] = None
                    self.rival_claim = claim
            elif (
                claim.rank == ADDRESS_REPORT
                and self._address_report is None
                and self._is_behind(claim)
            ):
                self._address_report = claim, now_ms + self._answer_ms

    def _is_outranked_by(self, claim: m.Claim) -> bool:
        return (claim.rank, claim.ident) < (self.rank, self._ident)

    def _is_behind(self, claim: m.Claim) -> bool:
        """Return whether the ring would prefer the other process to this one.

        If not, the claim is just an old address from a peer that missed this node's move.
        """
        own = self._own_claim(0)
        newer = claim.number > own.number or claim.incarnation >= own.incarnation
        return newer and not self._trust.claims_only

    def _answer(self, claim: m.Claim, now_ms: int) -> None:
        """Respond to another process's claim. Rate-limited, because it responds in turn."""
        known = self._answered.get(claim.place)
        if known is None or known[0] != claim.ident or now_ms >= known[1]:
            if len(self._answered) >= ADDRESSES_MAX:
                self._answered.clear()
            self._answered[claim.place] = claim.ident, now_ms + ASK_EVERY_MS
            self._send_claim(self._cluster.peers(), [claim.place], claim.ident)

    def _yield_to(self, claim: m.Claim, now_ms: int) -> None:
        self._heard_ms = self._yielded_ms = now_ms
        self.rank = REFUSED if self._trust.claims_only else YIELDED
        self.yielded_to = claim
        self._trust.report(DUPLICATE_LATER if self._trust.confirmed else DUPLICATE_AT_START)
        self.rival_claim = self._address_report = None
        name, own = self._me.name, f"{self._me.host}:{self._me.client_port}"
        self._cluster.block_requests(
            "duplicate",
            f"{name} runs twice: the ring works with the process at {claim.client}, and the one at "
            f"{own} is not serving. Stop it, or stop the other and restart this one",
        )
        self._send_claim(self._cluster.peers(), [claim.place], claim.ident)

    def should_restart(self, now_ms: int) -> bool:
        """Return whether this process has yielded and should now restart because the other is
        gone."""
        return self._trust.is_duplicate and now_ms - self._heard_ms > GONE_MS

    # --- other nodes

    def _address_of(self, name: str) -> str:
        record = self._cluster.records.get(name)
        return f"@{record.host}:{record.peer_port}" if record is not None else ""

    def follow(self) -> None:
        """Notify the previous address of each node whose address has changed."""
        known, self._known = self._known, {x: self._address_of(x) for x in self._cluster.records}
        for name, address in self._known.items():
            if name != self._me.name and known.get(name, address) != address:
                self._heard.pop(name, None)  # processes seen before the move may be gone
                self._report_address(name, known[name])

    def report(self, now_ms: int) -> dict[str, list[str]]:
        """Map each node name to the addresses of its duplicate processes."""
        duplicates: dict[str, list[str]] = {}
        for name, addresses in self._heard.items():
            record = self._me if name == self._me.name else self._cluster.records.get(name)
            own = f"{record.host}:{record.client_port}" if record is not None else ""
            fresh = [
                x for x, (_, at_ms) in addresses.items() if x != own and now_ms - at_ms < FRESH_MS
            ]
            if fresh and own:
                duplicates[name] = sorted(fresh)
        return duplicates
