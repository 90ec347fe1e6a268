"""The core's settings, with their units, defaults and trade-offs.

The first block determines the cluster's guarantees and must be equal on all members. The second
holds local timing and limits. `Config` is validated once, on construction.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, fields

DEFAULT_SITE = "default"
SITES_MAX = 16
SITE_NAME_MAX = 32
SITE_NAME = re.compile(rf"[A-Za-z0-9][A-Za-z0-9._-]{{0,{SITE_NAME_MAX - 1}}}")


def check_site_name(name: object) -> str:
    """Return a valid site name. Raises ValueError."""
    if type(name) is not str or not SITE_NAME.fullmatch(name):
        raise ValueError(
            f"a site name must have 1 to {SITE_NAME_MAX} letters, digits, '.', '_' or '-', and "
            f"start with a letter or digit, not {name!r:.50}"
        )
    return name


@dataclass(frozen=True, slots=True)
class Config:
    # --- Guarantees: must be equal on every member -----------------------------------------
    # The replication factor that the ring was created with; `dynamo cluster replicas` changes the
    # current one. With fewer than `n` members, every member is a replica.
    n: int = 3
    # Default number of replicas that must respond to a read and acknowledge a write. 0 means a
    # quorum of n. With r + w > n, a strict read sees the last acknowledged write.
    r: int = 0
    w: int = 0
    # Equal partitions of the hash ring: a power of two, fixed for the lifetime of a cluster.
    # Balance is within 3.4 % while partitions * n / members >= 30.
    partitions: int = 1024

    # --- Request limits ----------------------------------------------------------------------
    key_bytes_max: int = 1024
    value_bytes_max: int = 4 << 20
    # The number of siblings at which blind puts to a key are rejected. Values are never dropped to
    # meet it, so merges from peers may exceed it.
    siblings_max: int = 100
    # The longest deadline a request may carry. Put ids are remembered for twice this long, so
    # it also bounds the memory a busy node spends on them.
    timeout_ms_max: int = 10_000
    # Limits on the operations that this node coordinates concurrently, and on the bytes of all
    # requests and responses (see `request_budget`). Beyond either, clients get OVERLOADED.
    pending_ops_max: int = 20_000
    pending_bytes_max: int = 256 << 20
    # Maximum put ids remembered, regardless of age; about 200 bytes each. While a peer is down, ids
    # are kept past their expiry, up to this number.
    ids_max: int = 500_000

    # --- Timing of requests --------------------------------------------------------------------
    # How long to wait for a replica before its write goes to a fallback node. Lower: hints pile up
    # during ordinary pauses. Higher: worse tail latency for puts while a node is down. Keep it
    # above the p99 of a commit plus two hops, and below half the usual client timeout.
    replica_timeout_ms: int = 150
    # A read queries one more replica after min(observed p99, this cap).
    hedge_ms_max: int = 50
    # Repairs, hints and anti-entropy objects expire after this long in transit, so that a node that
    # was paused cannot spread stale data.
    background_timeout_ms: int = 10_000

    # --- Failure detection -------------------------------------------------------------------
    # A peer is probed this often. It is SUSPECT if it does not respond within `probe_timeout_ms`,
    # and DOWN after `suspicion_ms` without any message. `suspicion_ms` must exceed the longest
    # pause to be tolerated; a lower value reacts faster and flaps more.
    probe_ms: int = 1_000
    probe_timeout_ms: int = 300
    suspicion_ms: int = 8_000
    # How many other nodes are asked to probe an unresponsive peer.
    probe_helpers: int = 3

    # --- Membership ----------------------------------------------------------------------------
    # How often this node compares its cluster state with one other node. A change reaches 100 nodes
    # in about six rounds.
    gossip_ms: int = 1_000
    # Partitions that this node receives concurrently, and the transfer rate limit. Lower values
    # make a ring change slower but less disruptive, since writes to these partitions go to an extra
    # node. (A small partition takes ten message delays and a few disk syncs: on a busy two-core
    # machine, 614 partitions took 14 s at 8 and 4 s at 32.)
    transfer_arcs: int = 32
    transfer_bytes_per_s: int = 32 << 20

    # --- Hints ---------------------------------------------------------------------------------
    # Optional hints are rejected once the oldest undelivered hint for the same target is this old,
    # or once its hints take this many bytes. Hints that a write needs are always stored.
    hint_window_ms: int = 3 * 3600 * 1000
    hint_bytes_max: int = 1 << 30
    # Limits on the hints in flight to one target, by count and by bytes. The window that adapts to
    # the link is usually smaller (see `flow_control`).
    hint_batch: int = 16_384
    hint_batch_bytes: int = 64 << 20

    # --- Scrub (background reads that detect corruption) ---------------------------------------
    # The duration of one pass over all rows, a week by default. A lower value costs more reads, but
    # is likelier to find corruption while other replicas are intact.
    scrub_ms: int = 7 * 24 * 3600 * 1000

    # --- Anti-entropy (the replicas of a partition compare and repair each other) --------------
    # How often a node compares all shared partitions with each peer.
    exchange_ms: int = 10_000
    # Rows compared per message, and differing partitions walked concurrently with one peer.
    exchange_rows: int = 256
    exchange_arcs: int = 32
    # The repair rate limit, in object bytes (each row counts as 512 more). Lower: replicas converge
    # later. Higher: more client latency, although repair backs off when requests queue. It also
    # scales the minimum rate of rebuilding Merkle trees after an unclean shutdown, unless reads are
    # waiting for them. Below the default, they are rebuilt only at that rate.
    exchange_bytes_per_s: int = 8 << 20

    # --- Sites: must be equal on every member --------------------------------------------------
    # The name of the site in which the ring was created.
    first_site: str = DEFAULT_SITE

    def __post_init__(self) -> None:
        check_site_name(self.first_site)
        for name in [field.name for field in fields(self) if type(field.default) is int]:
            value = getattr(self, name)
            if type(value) is not int:
                raise ValueError(f"{name} must be a whole number, not {value!r}")
            if value < (least := 0 if name in ("r", "w") else 1):
                raise ValueError(f"{name} must be at least {least}, not {value}")
        if self.partitions & (self.partitions - 1) or self.partitions > 1 << 16:
            raise ValueError(
                f"partitions must be a power of two up to 65536, not {self.partitions}"
            )
        for name in ("r", "w"):
            if getattr(self, name) > self.n:
                raise ValueError(
                    f"{name}={getattr(self, name)} can never be met with n={self.n}: "
                    f"choose 1 to {self.n}"
                )
        if self.probe_timeout_ms >= self.suspicion_ms:
            raise ValueError(
                f"probe_timeout_ms ({self.probe_timeout_ms}) must be below "
                f"suspicion_ms ({self.suspicion_ms})"
            )

    def deadline_ms(self, sent_at_ms: int, timeout_ms: int) -> int:
        """Return when a client's request expires."""
        max_ms = self.timeout_ms_max
        return sent_at_ms + (timeout_ms if timeout_ms < max_ms else max_ms)

    @property
    def id_memory_ms(self) -> int:
        """How long a put id is remembered: twice the longest deadline, so every retry finds it."""
        return 2 * self.timeout_ms_max

    @property
    def quiet_ms(self) -> int:
        """How long in-flight work can last: the longest deadline plus a clock drift margin."""
        longest_ms = max(self.timeout_ms_max, self.background_timeout_ms)
        return longest_ms + longest_ms // 20 + 100
