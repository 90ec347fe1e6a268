"""Executes a fault schedule on a world, and reverts each fault afterwards.

Each kind of fault has one method, which returns whether the fault applied. Choices that depend on
the current state, such as which record to corrupt, use a separate generator per fault, so removing
one fault does not change the others.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from dataclasses import replace
from statistics import median_low

from dynamo.core.base.spaces import DUE, HINTS, IDS, OBJECTS
from dynamo.core.node import Node
from dynamo.core.values.records import CHECKSUM_BYTES
from dynamo.sim.cluster.old_releases import FEATURE_LEVELS
from dynamo.sim.cluster.world import World
from dynamo.sim.failures.faults import (
    KINDS,
    NETWORK_PARTITIONS,
    ON_REQUEST,
    PARTIAL,
    Fault,
    links_of,
)
from dynamo.sim.failures.limits import LossLimits
from dynamo.sim.hardware.machine import AFTER_COMMIT, BEFORE_COMMIT, WHILE_SENDING, Disk, Snapshot
from dynamo.sim.hardware.network import NetworkConditions, across

CRASH_POINTS = {"before": BEFORE_COMMIT, "after": AFTER_COMMIT, "sending": WHILE_SENDING}
CLEAN_SHUTDOWN_EVERY = 4  # one in this many kills is a clean shutdown
CLONE_MS = 1_500
CLONE_ISOLATION_MS = 1_200  # longer than a starting node waits for its peers
DELAYED_MS = 200  # the longest delay in the fault "disorder"
CORRUPT_TRIES = 8  # records examined to find one that may be corrupted
BLOCK_ROWS = (1, 3, 10, 40)  # maximum rows in one block


class Nemesis:
    """Injects faults into a world.

    With `singly`, only one process at a time is down or about to crash.
    `w` is the minimum number of disks that hold an acknowledged write, which limits data loss.
    With 0, it follows the current replica lists.
    """

    def __init__(
        self, world: World, singly: bool, faults: Iterable[Fault] = (), w: int = 2
    ) -> None:
        self._world = world
        self._singly = singly
        self.limits = LossLimits(world, w)
        self._stopped = False
        self._outage_ends_ms = 0  # of the last fault "restart"
        self.injected = dict.fromkeys((*KINDS, *ON_REQUEST), 0)
        self._handlers: dict[str, Callable[[Fault], bool]] = {
            **dict.fromkeys(NETWORK_PARTITIONS, self._partition_network),
            **dict.fromkeys(CRASH_POINTS, self._crash_in_step),
            **dict.fromkeys(PARTIAL, self._impair),
            "stall": self._stall,
            "hang": self._hang,
            "disorder": self._disorder,
            "drain": self._drain,
            "downgrade": self._downgrade,
            "flap": self._flap,
            "swizzle": self._stall_links_in_turn,
            "proxy": self._hold_requests,
            "site": self._isolate_site,
            "rack": lambda fault: not self.injected["rack"] and self._partition_network(fault),
            "slow": self._slow,
            "kill": self._kill,
            "outage": self._outage,
            "restart": self._restart_in_outage,
            "loop": self._crash_loop,
            "blackout": self._crash_all,
            "pause": self._pause,
            "freeze": self._pause,
            "wipe": self._wipe,
            "torn": self._copy,
            "restore": self._copy,
            "relapse": self._copy,
            "power": self._lose_power,
            "forget": self._drop_row,
            "rot": self._corrupt,
            "block": self._block,
            "unreadable": self._fail_next_io,
            "fsync": self._fail_next_io,
            "full": self._full,
            "skew": self._skew,
            "strobe": self._strobe,
            "clone": self._clone,
        }
        self.add(faults)

    def add(self, faults: Iterable[Fault]) -> None:
        """Schedule more faults. Their `at_ms` is in world time."""
        for fault in faults:
            self._world.at(fault.at_ms, self.inject, fault)

    def stop(self) -> None:
        """Stop injecting faults, and heal the world."""
        self._stopped = True
        self._world.heal()

    def inject(self, fault: Fault) -> None:
        """Inject a fault now, if it applies."""
        if not self._stopped and self._handlers[fault.kind](fault):
            self._note(fault)

    def _note(self, fault: Fault) -> None:
        self.injected[fault.kind] += 1
        self._world.mark(f"fault {fault.kind}")
        self._world.record("fault", *fault[1:])

    def _later(self, ms: int, call: Callable[..., object], *args: object) -> None:
        self._world.at(self._world.now_ms + ms, self._unless_stopped, call, *args)

    def _unless_stopped(self, call: Callable[..., object], *args: object) -> None:
        if not self._stopped:
            call(*args)

    def _rng(self, fault: Fault) -> random.Random:
        return random.Random(f"{self._world.seed}/{fault.kind}/{fault.host}/{fault.at_ms}")

    # --- links ------------------------------------------------------------------------------------

    def _partition_network(self, fault: Fault) -> bool:
        links = links_of(fault.kind, fault.groups)
        if not links:
            return False
        self._stop_links(links, fault.hold)
        self._later(fault.for_ms, self._restore_links, links, fault.hold)
        return True

    def _isolate_site(self, fault: Fault) -> bool:
        """The site must serve from the first moment, so this is not noted as a change (I13)."""
        network = self._world.network
        inside = network.in_site(network.site_of(fault.host), network.sites)
        links = across([inside, [name for name in network.sites if name not in inside]])
        network.cut(links, fault.hold)
        self._later(fault.for_ms, self._restore_links, links, fault.hold)
        return bool(links)

    def _stop_links(self, links: list[tuple[str, str]], hold: bool) -> None:
        self._world.network.cut(links, hold)
        self._world.note_change()

    def _restore_links(self, links: list[tuple[str, str]], hold: bool) -> None:
        world = self._world
        world.note_change()
        world.post(world.network.mend(world.now_ms, links, hold))

    def _flap(self, fault: Fault) -> bool:
        links = links_of(fault.kind, fault.groups)
        for at_ms in range(0, fault.for_ms, fault.amount_ms):
            self._later(at_ms, self._stop_links, links, fault.hold)
            self._later(
                at_ms + max(1, fault.amount_ms // 2), self._restore_links, links, fault.hold
            )
        return True

    def _stall_links_in_turn(self, fault: Fault) -> bool:
        """Stall the links of several hosts one by one, then resume them in another order."""
        stopping, opening = fault.groups
        world = self._world
        endpoints = [*world.hosts, *world.clients]
        links = {
            name: across([(name,), [other for other in endpoints if other != name]])
            for name in stopping
        }
        step_ms = max(1, fault.for_ms // (2 * len(stopping)))
        for i, name in enumerate(stopping):
            self._later(i * step_ms, self._stop_links, links[name], fault.hold)
        for i, name in enumerate(opening, len(stopping)):
            self._later(i * step_ms, self._restore_links, links[name], fault.hold)
        return True

    def _hold_requests(self, fault: Fault) -> bool:
        world, rng = self._world, self._rng(fault)
        links = [(name, fault.host) for name in world.clients if rng.random() < 0.7]
        self._stop_links(links, True)
        self._later(world.config.id_memory_ms + fault.for_ms, self._restore_links, links, True)
        return bool(links)

    def _slow(self, fault: Fault) -> bool:
        self._slow_down(fault.host, fault.amount_ms)
        self._later(fault.for_ms, self._slow_down, fault.host, 0)
        return True

    def _slow_down(self, name: str, extra_ms: int) -> None:
        self._world.network.slow(name, extra_ms)
        self._world.note_change()

    def _impair(self, fault: Fault) -> bool:
        self._set_impairment(fault, fault.amount_ms)
        self._later(fault.for_ms, self._set_impairment, fault, 0)
        return True

    def _set_impairment(self, fault: Fault, amount: int) -> None:
        network, host = self._world.network, self._world.hosts[fault.host]
        self._world.note_change()
        if host.capacity is not None and host.capacity.free_ms > self._world.now_ms:
            self._world.at(host.capacity.free_ms, self._world.note_change)  # a slow step ends then
        if fault.kind == "slow-cpu":
            host.limit(message_us=1_000 * amount)
        elif fault.kind == "slow-disk":
            host.limit(sync_ms=amount)
        elif fault.kind == "lag":
            for peer in self._world.hosts:
                network.slow((peer, host.name), amount)
        elif fault.kind == "lossy":
            network.lose(host.name, amount / 100)
        else:
            network.limit(network.site_of(host.name) or host.name, amount * 1_000 // 8)

    def _disorder(self, fault: Fault) -> bool:
        usual = self._world.network.conditions
        if usual.straggle:
            return False
        disorder = replace(usual, loss=0.1, double=0.4, straggle=0.3, straggle_ms=DELAYED_MS)
        self._world.network.conditions = disorder
        self._world.note_change()
        self._later(fault.for_ms, self._end_disorder, disorder, usual)
        return True

    def _end_disorder(self, disorder: NetworkConditions, usual: NetworkConditions) -> None:
        self._world.note_change()
        if self._world.network.conditions is disorder:
            self._world.network.conditions = usual

    def _hang(self, fault: Fault) -> bool:
        for name in self._world.hosts:
            self._pause(fault._replace(host=name, for_ms=fault.amount_ms))
        self._later(fault.amount_ms + self._rng(fault).randrange(1, 200), self._pause, fault)
        return True

    def _stall(self, fault: Fault) -> bool:
        for at_ms in range(0, fault.for_ms, fault.amount_ms):
            self._later(at_ms, self._pause, fault._replace(for_ms=fault.amount_ms // 3))
        return True

    # --- processes --------------------------------------------------------------------------------

    def _up(self, name: str) -> bool:
        """Whether this process is running and may be stopped."""
        hosts = self._world.hosts
        if self._singly and any(host.node is None or host.doom for host in hosts.values()):
            return False
        return hosts[name].node is not None

    def _kill(self, fault: Fault) -> bool:
        if not self._up(fault.host):
            return False
        if fault.kind == "kill" and fault.for_ms % CLEAN_SHUTDOWN_EVERY == 0:
            self._world.end(fault.host)
        else:
            self._world.kill(fault.host)
        self._world.at(self._world.now_ms + fault.for_ms, self._world.start, fault.host)
        return True

    def _drain(self, fault: Fault) -> bool:
        node = self._world.hosts[fault.host].node
        if node is None or not self._up(fault.host):
            return False
        self._set_draining(fault.host, node, True)
        if fault.hold:
            self._stop_drained(fault, node, self._world.now_ms + node.shutdown.timeout_ms)
        else:
            self._later(fault.for_ms, self._set_draining, fault.host, node, False)
        return True

    def _stop_drained(self, fault: Fault, node: Node, until_ms: int) -> None:
        """Stop a node as its server does: when its puts have ended, or at `until_ms`."""
        world, host = self._world, self._world.hosts[fault.host]
        if host.node is not node:
            return
        if world.now_ms >= until_ms or node.shutdown.is_complete(host.clock(world.now_ms)):
            world.end(fault.host)
            world.at(world.now_ms + fault.for_ms, world.start, fault.host)
        else:
            world.at(world.now_ms + 1, self._stop_drained, fault, node, until_ms)

    def _set_draining(self, name: str, node: Node, is_draining: bool) -> None:
        if self._world.hosts[name].node is not node:
            return
        node.cluster.drain(is_draining)
        self._world.note_change()
        self._world.wants_turn(self._world.hosts[name])

    def _downgrade(self, fault: Fault) -> bool:
        world = self._world
        if not self._up(fault.host) or any(host.release for host in world.hosts.values()):
            return False
        world.install(fault.host, self._rng(fault).choice(list(FEATURE_LEVELS)))
        self._later(fault.for_ms, world.install, fault.host, "")
        return True

    def _outage(self, fault: Fault) -> bool:
        hosts = self._world.hosts
        return all(hosts[name].node for name in self._world.running) and self._kill(fault)

    def _restart_in_outage(self, fault: Fault) -> bool:
        """Leave the host with the worst wall clock running, and reboot another of its site.

        Half of the time, the first one is rebooted too, so that neither knows a third clock.
        """
        world, hosts = self._world, self._world.hosts
        median_ms = median_low(host.wall_ms for host in hosts.values())
        worst = max(hosts, key=lambda name: abs(hosts[name].wall_ms - median_ms))
        site = world.network.in_site(world.network.site_of(worst), hosts)
        others = [name for name in site if name != worst and hosts[name].node]
        if not others or not hosts[worst].node or world.now_ms < self._outage_ends_ms:
            return False
        rng = self._rng(fault)
        rebooted = [rng.choice(others), worst][: rng.choice((1, 2))]
        self._outage_ends_ms = world.now_ms + fault.for_ms
        for name in hosts:
            if name in rebooted:
                self._kill(Fault(0, fault.kind, name, 1))
                hosts[name].reboot()
            elif name != worst:
                self._kill(Fault(0, fault.kind, name, fault.for_ms))
        return True

    def _crash_loop(self, fault: Fault) -> bool:
        """Crash the process at a random point in each round, and restart it with the next."""
        if not self._up(fault.host):
            return False
        rng = self._rng(fault)
        for at_ms in range(0, fault.for_ms, fault.amount_ms):
            self._later(at_ms, self._world.start, fault.host)
            uptime_ms = rng.randrange(fault.amount_ms)
            self._later(at_ms + uptime_ms, self._crash_within, fault, fault.amount_ms - uptime_ms)
        return True

    def _crash_within(self, fault: Fault, down_ms: int) -> None:
        if self._kill(fault._replace(for_ms=down_ms)):
            self._world.mark("died again and again")

    def _crash_all(self, fault: Fault) -> bool:
        for name in self._world.hosts:
            self._kill(fault._replace(host=name))
        return True

    def _crash_in_step(self, fault: Fault) -> bool:
        if not self._up(fault.host):
            return False
        self._world.doom(fault.host, CRASH_POINTS[fault.kind], fault.for_ms)
        return True

    def _pause(self, fault: Fault) -> bool:
        if not self._up(fault.host):
            return False
        self._world.pause(fault.host, freeze=fault.kind == "freeze")
        self._later(fault.for_ms, self._world.resume, fault.host)
        return True

    # --- disks ------------------------------------------------------------------------------------

    def _wipe(self, fault: Fault) -> bool:
        world = self._world
        if world.hosts[fault.host].is_destroyed or not self.limits.may_lose(fault.host):
            return False
        world.wipe(fault.host)
        world.at(world.now_ms + fault.for_ms, world.start, fault.host)
        return True

    def _copy(self, fault: Fault) -> bool:
        """Snapshot the disk now, and restore it later."""
        disk = self._world.hosts[fault.host].disk
        self._later(fault.for_ms, self._roll_back, fault, disk, disk.snapshot())
        return fault.kind != "relapse"  # a relapse counts only if the restore is allowed

    def _roll_back(self, fault: Fault, disk: Disk, snapshot: Snapshot) -> None:
        world, limits = self._world, self.limits
        if world.hosts[fault.host].disk is not disk:
            return
        if fault.kind == "relapse":
            remembered = limits.is_remembered(fault.host, snapshot) and limits.may_lose(fault.host)
            if not remembered and not limits.may_roll_back(fault.host, snapshot):
                return
            if remembered:
                world.mark("old disk that others can tell")
            self._note(fault)
        elif not limits.may_lose(fault.host):
            return
        world.take_back(fault.host, snapshot, told=fault.kind == "torn")
        world.mark(f"disk taken back by {fault.kind}")
        down_ms = 1 + fault.for_ms // 4
        world.at(world.now_ms + down_ms, world.start, fault.host)
        was_partitioned = any(self.injected[kind] for kind in NETWORK_PARTITIONS)
        if was_partitioned and self._rng(fault).randrange(2):
            others = tuple(name for name in world.hosts if name != fault.host)
            self._partition_network(
                Fault(
                    0, "isolate", fault.host, down_ms + CLONE_ISOLATION_MS, ((fault.host,), others)
                )
            )
            world.mark("old disk starts alone")

    def _lose_power(self, fault: Fault) -> bool:
        """Cut the host's power, losing its unsynced writes."""
        world = self._world
        disk = world.hosts[fault.host].disk
        if not self._up(fault.host) or not disk.unsynced:
            return False
        if not self.limits.may_lose(fault.host):
            return False
        lost = world.lose_power(fault.host, self._rng(fault).randrange(disk.unsynced + 1))
        world.mark("unsynced batches lost", lost)
        world.at(world.now_ms + fault.for_ms, world.start, fault.host)
        return True

    def _drop_row(self, fault: Fault) -> bool:
        world = self._world
        if not self._up(fault.host):
            return False
        chosen = self._some_row(fault, self.limits.may_forget)
        if chosen is None:
            return False
        world.kill(fault.host)
        world.forget(fault.host, *chosen)
        world.at(world.now_ms + fault.for_ms, world.start, fault.host)
        return True

    def _corrupt(self, fault: Fault) -> bool:
        world, rng = self._world, self._rng(fault)

        def may_corrupt(name: str, space: int, storage_key: bytes) -> bool:
            return self.limits.may_corrupt(name, storage_key)

        chosen = self._some_row(fault, may_corrupt)
        if chosen is None:
            return False
        # One time in four, corrupt the checksum itself, which makes the row equally unusable.
        at = rng.randrange(CHECKSUM_BYTES) if rng.random() < 0.25 else rng.randrange(1 << 16)
        world.rot(fault.host, *chosen, at, 1 << rng.randrange(8))
        return True

    def _block(self, fault: Fault) -> bool:
        """Make some adjacent rows of one space unreadable."""
        name, rng = fault.host, self._rng(fault)
        space = rng.choice((OBJECTS, OBJECTS, OBJECTS, HINTS, HINTS, IDS, DUE))
        rows = [key for key, _ in self._world.hosts[name].disk.scan(space)]
        if not rows:
            return False
        first = past = rng.randrange(len(rows))
        most = first + rng.choice(BLOCK_ROWS)
        while past < min(most, len(rows)) and (
            space in (IDS, DUE) or self.limits.may_corrupt(name, rows[past])
        ):
            past += 1
        if past == first:
            return False
        # The reported range extends to the readable neighbours on both sides.
        start = rows[first - 1] + b"\0" if first else b""
        end = rows[past] if past < len(rows) else None
        self._world.block(name, space, start, end, rng.choice(("", "", "write", "commit")))
        return True

    def _some_row(
        self, fault: Fault, may: Callable[[str, int, bytes], bool]
    ) -> tuple[int, bytes] | None:
        """Return a row of this disk that may be corrupted, or None."""
        disk, rng = self._world.hosts[fault.host].disk, self._rng(fault)
        rows = [
            (space, storage_key)
            for space in (OBJECTS, HINTS)
            for storage_key, _ in disk.scan(space)
        ]
        for _ in range(min(CORRUPT_TRIES, len(rows))):
            space, storage_key = rows[rng.randrange(len(rows))]
            if may(fault.host, space, storage_key):
                return space, storage_key
        return None

    def _fail_next_io(self, fault: Fault) -> bool:
        """Make the disk fail at the next row read, or at the next sync."""
        if not self._up(fault.host):
            return False
        host = self._world.hosts[fault.host]
        host.down_ms = fault.for_ms
        if fault.kind == "fsync":
            host.disk.fsync_fails = "kept" if fault.hold else "lost"
        else:
            host.disk.fail_reads()
        return True

    def _full(self, fault: Fault) -> bool:
        self._set_full(fault.host, True, fault.hold)
        self._later(fault.for_ms, self._set_full, fault.host, False, False)
        return True

    def _set_full(self, name: str, is_full: bool, is_exhausted: bool) -> None:
        disk = self._world.hosts[name].disk
        disk.disk_full, disk.disk_exhausted = is_full, is_exhausted

    # --- names ------------------------------------------------------------------------------------

    def _clone(self, fault: Fault) -> bool:
        """Snapshot the disk, and start it at another address now or a little later."""
        snapshot = self._world.hosts[fault.host].disk.snapshot()
        self._later(self._rng(fault).choice((0, 0, 500)), self._start_clone, fault, snapshot)
        return True

    def _start_clone(self, fault: Fault, snapshot: Snapshot) -> None:
        world, (apart,) = self._world, fault.groups
        # Two clones could be the only holders of a write.
        if world.clones.running or not self.limits.may_clone(fault.host):
            return
        alias = world.clones.start(fault.host, snapshot, apart)
        for_ms = fault.for_ms + CLONE_MS  # time for it to start serving and then be detected
        self._later(for_ms // 2, world.clones.reach, alias, apart)
        self._later(for_ms, world.clones.end, alias)

    # --- clocks -----------------------------------------------------------------------------------

    def _skew(self, fault: Fault) -> bool:
        host = self._world.hosts[fault.host]
        host.set_wall(host.wall_ms + fault.amount_ms)
        return True

    def _strobe(self, fault: Fault) -> bool:
        host = self._world.hosts[fault.host]
        start_ms = host.wall_ms
        every_ms = max(2, fault.for_ms // 20)
        for i, at_ms in enumerate(range(0, fault.for_ms, every_ms)):
            self._later(at_ms, host.set_wall, start_ms + (i % 2) * fault.amount_ms)
        return True
