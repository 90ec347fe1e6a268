"""A scenario (`Draw`), and its description in reports. `profiles` generates one from a seed.

It is plain data, so it can be printed, saved as JSON, edited with `dataclasses.replace` and run
again.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, fields
from typing import Any

from dynamo.core.base.config import Config
from dynamo.core.quorum.levels import quorum
from dynamo.sim.admin.operators import Step
from dynamo.sim.clients.workload import ClientProfile
from dynamo.sim.cluster.world import WALL_SPREAD_MS
from dynamo.sim.failures.faults import RING_CHANGE, Fault, Stretch
from dynamo.sim.hardware.network import NetworkConditions

FAULTS_LISTED = 20  # faults listed in a scenario's description


@dataclass(frozen=True, slots=True)
class Draw:
    """Everything that a seed determines. It is printed on failure, and edited to shrink it."""

    seed: int
    nodes: int
    config: Config
    weather: NetworkConditions
    kinds: tuple[str, ...]
    every_ms: int  # mean time between faults
    longest_ms: int  # a fault's longest duration
    load_ms: int
    habits: tuple[ClientProfile | None, ...]  # None: omitted, so that the others keep their names
    encode: bool
    split: bool
    notice_lost: bool
    work_ms: int
    singly: bool  # one process down at a time, on a reliable network
    profile: str = "default"  # only for reports
    # Explicit faults that replace those from `kinds`. `at_ms` counts from the first operation.
    faults: tuple[Fault, ...] | None = None
    durability: str = "fsync"
    interval_ms: int = 0  # the time between syncs at durability "interval"
    # How fast each monotonic clock runs, in parts per million above true.
    drift: tuple[int, ...] = ()
    forced: tuple[tuple[str, float], ...] = ()  # points of `force`, and their probabilities
    # Hosts that stay broken in the liveness phase, and how, if quorums allow; see `liveness`.
    broken: tuple[tuple[str, str], ...] = ()
    core_ms: int = 0  # how long clients continue in that phase
    steps: tuple[Step, ...] = ()  # operator actions; see `operators`
    zones: tuple[str, ...] = ()  # assigned to the nodes round-robin
    watchers: int = 0  # clients that watch the groups and their keys
    # The site of each node. The first site founds the ring, and the others join before the load.
    sites: tuple[str, ...] = ()
    site_delay_ms: int = 0  # one way
    buries: bool = False  # all tombstones must be purged at rest, which needs short deadlines
    checks_handoff: bool = False  # a healthy ring under load must have no hints
    checks_latency: bool = False  # the first of `faults` must not be noticed by clients
    checks_drain: bool = False  # hints must drain at the speed of the limited link
    drills: bool = False  # finally, check the claims of the admin tools (see `drill`)
    features: tuple[str, ...] = ()  # the features that were drawn; only for reports
    sync_ms: int = 0  # the longest time that a background sync takes at "fsync"; 0 for none
    disk_bytes: int = 0  # the size of each disk, or 0 for no limit; see `disk_space`
    reports_long_steps: bool = False  # slow hosts extend the replica timeout; see `busy_nodes`
    wall_spread_ms: int = WALL_SPREAD_MS  # how far each wall clock is off, at most
    wrong_clock: tuple[tuple[str, int], ...] = ()  # a host, and the error of its wall clock
    stretches: tuple[Stretch, ...] = ()  # bursts of puts before the load; see `calm_stretches`
    interrupts_first_start: bool = False  # see `empty_starts`
    unmounts: bool = False  # see `empty_starts`
    is_recreatable: bool = False  # initial members need no permit, as in memory

    @property
    def names(self) -> list[str]:
        return [f"n{i + 1}" for i in range(self.nodes)]

    def names_in(self, site: str) -> list[str]:
        """Return the initial nodes of a site, or of the whole ring for ""."""
        return [name for i, name in enumerate(self.names) if not site or self.sites[i] == site]

    @property
    def copies(self) -> int:
        return min(self.config.n, self.nodes)

    @property
    def w(self) -> int:
        """The minimum number of disks that hold a write when it is acknowledged."""
        return self.config.w or quorum(self.copies)

    @property
    def cuts(self) -> bool:
        """Whether a stored put may be unreachable for the nodes that handle its retry."""
        replica_count = self.copies
        overlap = min(self.config.r or replica_count, self.config.w or replica_count) >= quorum(
            replica_count
        )
        return not (self.singly and replica_count >= 3 and overlap)

    @property
    def step_count(self) -> int:
        """The number of operator actions, including those in calm stretches."""
        return len(self.steps) + sum(x.kind == RING_CHANGE for x in self.stretches)

    @property
    def faultless(self) -> bool:
        """Whether no fault, network problem or ring change is injected into a single site."""
        faults = self.kinds or self.faults or self.forced or self.broken or self.steps
        if any(stretch.kind for stretch in self.stretches):
            return False
        return not (faults or self.sites or self.disk_bytes) and self.weather == NetworkConditions()

    @property
    def rest_ms(self) -> int:
        """The time allowed for a healed ring to converge.

        It covers one probe to detect peers, the timeouts of lost syncs and hints, hinted handoff at
        `hint_batch` per round trip, syncs at `exchange_arcs` at a time, and further anti-entropy
        rounds to spread what earlier ones brought.
        """
        config = self.config
        waits_ms = config.suspicion_ms + 3 * config.probe_ms + 2 * config.background_timeout_ms
        rounds = 4 + config.partitions // config.exchange_arcs
        if self.buries:  # three waits per tombstone; one that returns is purged in the next round
            waits_ms += 8 * config.quiet_ms + 4_000
        return waits_ms + 4_000 + 4 * config.exchange_ms + rounds * 100

    def story(self) -> str:
        """Describe the scenario in a few lines, omitting defaults."""
        enabled = [
            name for name in ("encode", "split", "notice_lost", "singly") if getattr(self, name)
        ]
        lines = [
            f"seed {self.seed} ({self.profile}): {self.nodes} nodes, load {self.load_ms} ms, "
            f"work_ms {self.work_ms}, {' '.join(enabled)}",
            f"  disks {self.durability} {self.interval_ms or self.sync_ms or ''}".rstrip(),
            f"  settings {_non_defaults(self.config)}",
            f"  network {_non_defaults(self.weather)}",
        ]
        if self.features:
            lines.append(f"  features {', '.join(self.features)}")
        if self.disk_bytes:
            lines.append(f"  disk size {self.disk_bytes} bytes")
        lines += [f"  the wall clock of {host} is off by {ms} ms" for host, ms in self.wrong_clock]
        if any(self.drift):
            lines.append(f"  clock drift {self.drift} ppm")
        if self.sites:
            lines.append(f"  sites {' '.join(self.sites)}, {self.site_delay_ms} ms apart")
        if self.forced:
            lines.append(f"  forced {', '.join(f'{name} {x:g}' for name, x in self.forced)}")
        if self.stretches:
            lines.append(f"  calm stretches: {'; '.join(map(_describe_stretch, self.stretches))}")
        if self.steps:
            zones = f", zones {' '.join(self.zones)}" if self.zones else ""
            lines.append(f"  ring: {'; '.join(map(_describe_step, self.steps))}{zones}")
        if self.broken:
            broken = ", ".join(f"{host} {how}" for host, how in self.broken)
            lines.append(f"  broken in the liveness phase: {broken}, for {self.core_ms} ms")
        lines += self._describe_faults()
        lines += [
            f"  c{i} {_non_defaults(client)}" for i, client in enumerate(self.habits) if client
        ]
        return "\n".join(lines)

    def _describe_faults(self) -> list[str]:
        if self.faults is None:
            every = f"every {self.every_ms} ms, up to {self.longest_ms} ms"
            return [f"  faults {', '.join(self.kinds)}, {every}" if self.kinds else "  no faults"]
        lines = [f"  {_describe_fault(fault)}" for fault in self.faults[:FAULTS_LISTED]]
        more = len(self.faults) - FAULTS_LISTED
        return [*lines, f"  and {more} more faults"] if more > 0 else lines or ["  no faults"]


# Adds one feature to a scenario, using that feature's own generator.
Change = Callable[[Draw, random.Random], Draw]


def _describe_fault(fault: Fault) -> str:
    """Describe a fault: "250 ms after the start: split n2 for 571 ms, n2 c2 | n1 n4 n3"."""
    text = f"{fault.at_ms} ms after the start: {fault.kind} {fault.host} for {fault.for_ms} ms"
    if fault.groups:
        text += ", " + " | ".join(" ".join(group) for group in fault.groups)
    return text + (f", {fault.amount_ms} ms" if fault.amount_ms else "") + ", hold" * fault.hold


def _describe_stretch(stretch: Stretch) -> str:
    """Describe the fault of a calm stretch: "pause replica for 30 ms, 1 ms after a batch"."""
    if not stretch.kind:
        return "no fault"
    host = "replica" if stretch.on_replica else "coordinator"
    when = "before" if stretch.after_ms < 0 else f"{stretch.after_ms} ms after"
    text = f"{stretch.kind} {host} for {stretch.for_ms} ms, {when} a batch"
    return text + ", hold" * stretch.hold


def _describe_step(step: Step) -> str:
    """Describe an operator step: "after 812 ms join n6 n7"."""
    has_value = step.verb in ("reweight", "replicas", "scatter-width", "expel-site")
    weight = f" to {step.weight}" if has_value else ""
    site = f" in {step.site}" if step.site else ""
    return f"after {step.at_ms} ms {' '.join((step.verb, *step.names))}{weight}{site}"


def _non_defaults(record: Any) -> str:
    """List the fields of a dataclass or named tuple that differ from their defaults."""
    if isinstance(record, tuple):
        usual: dict[str, Any] = getattr(record, "_field_defaults", {})
        actual = {name: getattr(record, name) for name in getattr(record, "_fields", ())}
    else:
        usual = {field.name: field.default for field in fields(record)}
        actual = {name: getattr(record, name) for name in usual}
    parts = []
    for name, value in actual.items():
        if isinstance(value, dict):
            parts += [f"{what} {share}" for what, share in value.items() if share]
        elif name not in usual or usual[name] != value:
            shown = f"({_non_defaults(value)})" if hasattr(value, "_fields") else value
            parts.append(f"{name} {shown}")
    return ", ".join(parts) or "defaults"
