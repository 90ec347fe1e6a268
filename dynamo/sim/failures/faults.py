"""Generates the fault schedule that `nemesis` executes.

The schedule is a plain list computed from the seed before the run, so it can be printed, shrunk and
replayed. A fault is skipped if it does not apply when due, for example because its host is already
down. Each fault reverts itself unless `heal` does so first.

  processes
    kill       crash between steps, or shut down cleanly, and restart later
    outage     `kill` for seconds, of one host at a time
    before     crash in the next writing step, before the commit
    after      crash after the commit, before sending anything
    sending    crash after sending some frames
    loop       crash repeatedly, soon after each start
    restart    a host reboots, and all others but the one with the worst wall clock stay down
    blackout   all processes crash at once
    pause      the process is paused; its queue fills and its clock keeps running
    freeze     a pause that also stops the monotonic clock, as on a suspended machine
    stall      the process is paused for a third of every `amount_ms`
    hang       all processes are paused for `amount_ms`, and soon afterwards only this one
    drain      the node is drained, and then returns to service or, with `hold`, is restarted
    downgrade  the node restarts with an earlier release, which may be unsupported, and later with
               this one
    slow-cpu   each message takes `amount_ms`, and the node rejects requests beyond its capacity
    slow-disk  each step that writes takes `amount_ms`

  links
    split      a network partition into two groups of hosts and clients, of any size
    isolate    one host against the rest
    halves     two groups of nearly equal size
    majority   the smallest majority against the rest
    third      the largest group below a third against the rest
    ring       each host reaches a different majority
    bridge     two separated groups, and one host that reaches both
    deaf       a host can send but not receive
    mute       a host can receive but not send
    oneway     one direction of one link fails until the end
    flap       a network partition that repeatedly starts and heals
    swizzle    the links of several hosts stall one by one and resume in another order
    proxy      the requests of some clients to a host are held for longer than put ids are kept
    site       the host's site, with its clients, is cut off from the other sites
    rack       one or two hosts and all clients against the rest, for seconds; once per run
    slow       extra latency on every frame to or from a host
    lag        frames from its peers take `amount_ms` longer to reach a host
    lossy      `amount_ms` percent of the frames to or from a host are lost
    disorder   many frames on all links are lost, repeated or delayed
    thin       the host's site, or else the host, has a bandwidth of `amount_ms` kbit/s

  disks
    wipe       the disk is lost, and the host returns empty under the same name
    torn       a crash loses recent writes, and the store reports it (`unclean`)
    power      a power failure loses unsynced writes; only with durability "interval"
    relapse    an old copy of the directory is silently restored; only if the peers remember a later
               boot, or if the node has issued no dots since and all others hold what it loses
               (in a run with network partitions, half of these and of `torn` start cut off)
    restore    `relapse` without those limits; never generated, because a copy newer than the last
               heartbeat cannot be detected (see `rollback`)
    forget     one row is missing after a restart
    rot        one byte of a record is corrupted
    block      adjacent rows become unreadable; the store drops them and reports the range
    unreadable the next row read fails, and the process exits
    fsync      the next commit fails, and the process exits; the batch may or may not persist
    full       the disk is full: new values are rejected, but reads and deletes work

  names
    clone      a copy of a disk starts at another address, while the original is up or down, and can
               reach all or some of the peers

  clocks
    skew       a wall clock jumps
    strobe     a wall clock jumps back and forth
"""

from __future__ import annotations

import random
from typing import NamedTuple

from dynamo.sim.hardware.network import across, one_way

PROCESSES = ("kill", "before", "after", "sending", "loop", "blackout", "pause", "freeze")
SYMMETRIC_PARTITIONS = ("split", "isolate", "halves", "majority", "third")
NETWORK_PARTITIONS = (*SYMMETRIC_PARTITIONS, "ring", "bridge", "deaf", "mute", "oneway", "flap")
LINKS = (*NETWORK_PARTITIONS, "swizzle", "slow")
DISKS = (
    "wipe",
    "torn",
    "power",
    "relapse",
    "forget",
    "rot",
    "block",
    "unreadable",
    "fsync",
    "full",
)
CLOCKS = ("skew", "strobe")
KINDS = (*PROCESSES, *LINKS, *DISKS, *CLOCKS)
# Faults after which a node still works, but slowly. Each has the choices for its amount.
PARTIAL = {
    "slow-disk": (10, 50, 300),
    "slow-cpu": (1, 3, 10),
    "lag": (30, 100, 300),
    "lossy": (5, 20, 50),
    "stall": (600, 1_500, 3_000),
    "thin": (2_000, 10_000, 40_000),
}
PARTIAL_MS = 2_500  # long enough for the peers to find an outlier
# Injected only on request: the first is beyond the guarantees, and swarm seeds have the others.
ON_REQUEST = (
    "restore",
    "clone",
    "site",
    "rack",
    "outage",
    "restart",
    "drain",
    "downgrade",
    "disorder",
    "proxy",
    "hang",
    *PARTIAL,
)
# The faults of calm stretches. These may begin just before a batch, because they act on its step
# or on the frames that it sends.
BEFORE_BATCH = (
    *("before", "after", "sending"),
    *("isolate", "deaf", "mute", "site", "lossy", "lag", "disorder"),
    *("fsync", "unreadable", "full", "rot", "block", "torn", "relapse"),
)
RING_CHANGE = "reweight"
BATCH_FAULTS = (
    *BEFORE_BATCH,
    *("kill", "blackout", "power", "wipe"),
    # These are more frequent, because the batch survives them.
    *("pause", "drain", "disorder", "disorder", "site", RING_CHANGE) * 2,
)
# Faults that lose stored data.
LOSSES = ("wipe", "torn", "power", "relapse", "forget", "rot", "block")

HOUR_MS, YEAR_MS = 3_600_000, 365 * 86_400_000
OUTAGE_MS = 2_000  # long enough to fill a finite disk
RESTART_MS = 1_300  # longer than a starting node waits for its peers
RACK_MS = 2_000  # long enough for a host to detect that its peers are down


class Fault(NamedTuple):
    """One fault. `groups` is for link faults; `amount_ms` for slow, skew and repeating faults."""

    at_ms: int
    kind: str
    host: str
    for_ms: int
    groups: tuple[tuple[str, ...], ...] = ()
    # links: frames are held, not lost; fsync: the batch is kept; full: the reserve is used up too
    hold: bool = False
    amount_ms: int = 0


class Stretch(NamedTuple):
    """A calm stretch, and the fault that meets one of its batches (see `calm_stretches`)."""

    kind: str = ""  # one of `BATCH_FAULTS`, or "" for no fault
    on_replica: bool = False  # otherwise on the coordinator
    after_ms: int = 0  # since the coordinator stored the batch; -1: while the puts are on their way
    for_ms: int = 0
    hold: bool = False


def schedule(
    rng: random.Random,
    kinds: tuple[str, ...],
    hosts: list[str],
    clients: list[str],
    until_ms: int,
    every_ms: int,
    longest_ms: int,
) -> list[Fault]:
    """Generate faults of these kinds at random times, one per `every_ms` on average."""
    faults: list[Fault] = []
    at_ms = 0
    while kinds:
        at_ms += 1 + int(rng.expovariate(1 / every_ms))
        if at_ms >= until_ms:
            break
        kind = kinds[rng.randrange(len(kinds))]
        host = hosts[rng.randrange(len(hosts))]
        for_ms = 1 + int(longest_ms * rng.random() ** 2)
        groups: tuple[tuple[str, ...], ...] = ()
        hold = False
        if kind in NETWORK_PARTITIONS or kind == "swizzle":
            groups = _groups(rng, kind, host, hosts, clients)
            hold = rng.random() < (0.8 if kind == "swizzle" else 0.3)
        elif kind in ("fsync", "site"):
            hold = rng.random() < 0.5
        elif kind == "full":
            hold = for_ms % 2 == 1
        elif kind == "rack":
            inside = dict.fromkeys((host, rng.choice((host, rng.choice(hosts)))))
            groups = (*inside, *clients), tuple(name for name in hosts if name not in inside)
            for_ms += RACK_MS
        elif kind == "clone":
            groups = (tuple(rng.sample(hosts, rng.randrange(len(hosts) + 1))),)
        if kind in ("pause", "freeze") and rng.random() < 0.3:
            for_ms += longest_ms  # longer than the suspicion timeout
        elif kind in PARTIAL:
            for_ms += PARTIAL_MS
        elif kind in ("outage", "downgrade"):
            for_ms += OUTAGE_MS
        elif kind == "restart":
            for_ms = RESTART_MS + for_ms // 8
        elif kind == "oneway":
            for_ms = until_ms - at_ms
        amount_ms = _amount_ms(rng, kind, for_ms)
        faults.append(Fault(at_ms, kind, host, for_ms, groups, hold, amount_ms))
    return faults


def _amount_ms(rng: random.Random, kind: str, for_ms: int) -> int:
    if kind == "slow":
        return rng.choice((5, 20, 100, 400))
    if kind in PARTIAL:
        return rng.choice(PARTIAL[kind])
    if kind == "hang":
        return rng.choice((300, 300, 1_600))
    if kind == "skew":
        return rng.choice((-1, 1)) * rng.choice((50, 5_000, HOUR_MS, YEAR_MS))
    if kind == "strobe":
        return rng.choice((3, 200, HOUR_MS))
    if kind in ("loop", "flap"):  # the duration of one round
        return max(5, for_ms // rng.randrange(2, 9))
    return 0


def _groups(
    rng: random.Random, kind: str, host: str, hosts: list[str], clients: list[str]
) -> tuple[tuple[str, ...], ...]:
    others = [name for name in hosts if name != host]
    if kind in ("deaf", "mute"):
        return (host,), tuple(others)
    if kind == "oneway":
        return (host,), (rng.choice(others or hosts),)
    if kind == "ring":
        return _pairs_of_ring(rng, hosts)
    if kind == "bridge":
        rng.shuffle(others)
        half = len(others) // 2
        return tuple((a, b) for a in others[:half] for b in others[half:])
    mixed = hosts[:]
    rng.shuffle(mixed)
    if kind == "swizzle":
        chosen = mixed[: rng.randrange(1, len(mixed) + 1)]
        return tuple(chosen), tuple(rng.sample(chosen, len(chosen)))
    return _sides(rng, kind, mixed, clients)


def _pairs_of_ring(rng: random.Random, hosts: list[str]) -> tuple[tuple[str, ...], ...]:
    # Cut each host from the one opposite. With only three, cut a single pair.
    circle = hosts[:]
    rng.shuffle(circle)
    if len(circle) < 4:
        return (tuple(circle[:2]),)
    return tuple(
        (name, circle[(i + len(circle) // 2) % len(circle)]) for i, name in enumerate(circle)
    )


def _sides(
    rng: random.Random, kind: str, mixed: list[str], clients: list[str]
) -> tuple[tuple[str, ...], ...]:
    count = len(mixed)
    at = {
        "isolate": 1,
        "halves": count // 2,
        "majority": count // 2 + 1,
        "third": max(1, (count - 1) // 3),
    }.get(kind, rng.randrange(1, max(2, count)))
    sides: list[list[str]] = [mixed[:at], mixed[at:]]
    for client in clients:
        # A client on neither side reaches all hosts, as is usual for one in the same rack.
        side = rng.randrange(3)
        if side < 2:
            sides[side].append(client)
    return tuple(map(tuple, sides))


def links_of(kind: str, groups: tuple[tuple[str, ...], ...]) -> list[tuple[str, str]]:
    """The directed links that a cut stops."""
    if kind in ("ring", "bridge"):
        return [link for a, b in groups for link in ((a, b), (b, a)) if a != b]
    if kind == "deaf":
        return one_way(groups[1], groups[0])
    if kind in ("mute", "oneway"):
        return one_way(groups[0], groups[1])
    return across(groups)
