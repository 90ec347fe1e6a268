"""The liveness phase: some hosts stay broken, and the others must make progress without them.

Faults that always heal cannot expose a ring that waits for a node that never returns. Examples are
a sync retried endlessly with an unreachable peer, a hint that blocks later ones, and a node that
appears alive because it can send but not receive. After the fault phase:

1. Hosts are chosen, in the generated order, to stay dead, paused, deaf, mute or flapping, as long
   as every partition keeps read and write quorums among the others (the *core*).
2. Clients keep working. The core is healthy, but is not told which hosts are broken.
3. Clients stop. The core must converge and deliver its internal hints within the time allowed
   for a whole ring (I5, I9).
4. Every core node must serve requests at the ring's default consistency levels (I13).

Quorums are counted in each site. A ring change needs more than a quorum, so in a scenario with
operator steps the phase begins once they have finished and the ring has converged.

All faults are then healed and the whole ring is checked. If no host can be spared, the core is the
whole ring.

Source: TigerBeetle, "Simulation Testing For Liveness".
"""

from __future__ import annotations

import random

from dynamo.client.protocol.engine import Engine
from dynamo.core.base.trust import Disk
from dynamo.core.quorum.levels import quorum
from dynamo.sim.checkers.availability import CLOCK_RECOVERY_MS, has_tiny_tables
from dynamo.sim.checkers.convergence import unsettled
from dynamo.sim.checkers.exemptions import Exemption
from dynamo.sim.checkers.history import FAIL, INFO
from dynamo.sim.clients.actions import choose
from dynamo.sim.clients.workload import ClientProfile, SimClient
from dynamo.sim.cluster.checked_world import CheckedWorld
from dynamo.sim.hardware.network import across, one_way
from dynamo.sim.runs.scenario import Draw

FLAP_MS = 250
SERVE_MS = 4_000
ACTIONS = 8  # actions sent to each node of the core


class LivenessPhase:
    """Breaks some hosts for the liveness phase and checks the others."""

    def __init__(self, scenario: Draw, world: CheckedWorld) -> None:
        self._scenario = scenario
        self._world = world
        self._stopped = False
        self.broken: dict[str, str] = {}  # the hosts that stay broken

    @property
    def core(self) -> list[str]:
        """The members that are not broken, except those of retired sites."""
        world = self._world
        sites = [world.network.site_of(name) for name in world.census.owners]
        members = [x for x in world.running if world.census.inside(x) and x not in self.broken]
        return [name for name in members if world.network.site_of(name) in sites]

    # --- choosing -----------------------------------------------------------------------------

    def begin(self) -> bool:
        """Break the hosts that can be spared. Return False if there are none."""
        for host in self._world.hosts.values():
            if host.node is not None and host.disk.still_rotten():
                host.disk.stepping = True  # the node reads, and finds any corruption
                # Which hosts can be spared depends on the corruption that is known.
                host.node.components.scrub.read_all()
                host.disk.stepping = False
        for name, how in self._scenario.broken:
            if name in self.core and self._can_spare(name):
                self.broken[name] = how
        for name, how in self.broken.items():
            self._break(name, how)
            self._world.mark(f"broken for ever: {how}")
            self._world.record("fault", how, name, "for ever")
        return bool(self.broken)

    def _can_spare(self, name: str) -> bool:
        return self._has_quorums([other for other in self.core if other != name])

    def _has_quorums(self, core: list[str]) -> bool:
        world = self._world
        replicas_of, network = world.table.owners, world.network
        return bool(core) and all(
            self._is_served(partition, network.in_site(site, replicas_of(partition)), core)
            for site in dict.fromkeys(map(network.site_of, world.census.owners))
            for partition in range(world.config.partitions)
        )

    def _is_served(self, partition: int, replicas: list[str], core: list[str]) -> bool:
        # An unsynced replica counts in no read, and needs enough synced replicas to become synced
        # (X1). The core must include those too.
        config = self._world.config
        r, w = config.r or quorum(len(replicas)), config.w or quorum(len(replicas))
        needed = min(max(r, len(replicas) - w + 1), len(replicas) - 1)
        healthy = [name for name in replicas if name in core]
        synced = [
            name
            for name in healthy
            if (node := self._world.hosts[name].node) is not None
            and node.replica.trust.counts_toward_r(partition)
        ]
        return len(healthy) >= w and len(synced) >= max(r, needed)

    def _break(self, name: str, how: str) -> None:
        world = self._world
        others = [other for other in (*world.hosts, *world.clients) if other != name]
        if how == "dead":
            world.kill(name)
        elif how == "paused":
            world.pause(name)
        elif how == "deaf":
            world.network.cut(one_way(others, [name]), False)
        else:
            # It accepts puts whose clients get no response and retry elsewhere: two dots (D5).
            world.oracle.unheard_ms = min(world.oracle.unheard_ms, world.now_ms)
            if how == "mute":
                world.network.cut(one_way([name], others), False)
            else:
                self._flap(across([[name], others]), True)
        world.note_change()

    def _flap(self, links: list[tuple[str, str]], cut: bool) -> None:
        world = self._world
        if self._stopped:
            return
        world.note_change()
        if cut:
            world.network.cut(links, False)
        else:
            world.post(world.network.mend(world.now_ms, links, False))
        world.at(world.now_ms + FLAP_MS, self._flap, links, not cut)

    # --- checking -----------------------------------------------------------------------------

    def await_convergence(self, limit_ms: int) -> bool:
        """Wait for the core to converge on its own. Return False if it has lost its quorums.

        A node may detect a rollback of its disk only after the broken hosts have been chosen.
        """
        world, core = self._world, self.core
        began_ms = world.now_ms
        while True:
            world.run_until(world.now_ms + 50)
            number, why = unsettled(world, core)
            if not number:
                world.mark("the core came to rest without the others")
                return True
            if self._has_detected_rollback() and not self._has_quorums(core):
                return False
            if world.now_ms - began_ms > limit_ms:
                world.oracle.accuse(
                    number, b"", f"{self} is not at rest after {limit_ms} ms: {why}"
                )
                return True

    def _has_detected_rollback(self) -> bool:
        """Whether a node of the core has found that its disk lost data, and it really did."""
        hosts = [self._world.hosts[name] for name in self.core]
        return any(
            x.lost_ms >= 0 and x.node and x.node.trust.disk is Disk.ROLLED_BACK for x in hosts
        )

    def serve(self) -> None:
        """Check that every node of the core serves requests."""
        world = self._world
        # Frames from a host whose clock was frozen look old until its peers adjust.
        world.run_until(max(world.now_ms, world.thawed_ms + CLOCK_RECOVERY_MS))
        until_ms = world.now_ms + SERVE_MS
        keys = max(
            (profile.keys for profile in self._scenario.habits if profile is not None), default=1
        )
        clients = []
        for name in self.core:
            profile = ClientProfile(
                weights={"cold": 1, "read": 2},
                keys=keys,
                think_ms=10,
                timeout_ms=SERVE_MS // 2,
                tries=12,
                pinned=name,
                acts=ACTIONS,
                site=world.network.site_of(name),
            )
            rng = random.Random(f"{world.seed}/core/{name}")
            client = SimClient(f"core-{name}", profile, world, rng, until_ms)
            # Its only seed is the node under test. Each dead seed would cost 100 ms, and a request
            # may have only 300.
            client.engine = Engine([world.address_of[name]], rng, site=profile.site)
            clients.append(client)
            client.begin(world.now_ms + 1, choose)
        world.run_until(until_ms + SERVE_MS // 2)
        # A tiny table fills with writes that wait for a deaf node, which is heard and so considered
        # UP. OVERLOADED is then correct. With lost frames, a quorum may not respond within 200 ms:
        # a get fails, and a put's outcome is unknown. So is that of a put admitted to such a table
        # with little time left.
        config = world.config
        tiny_tables = has_tiny_tables(config)
        is_impaired = tiny_tables or not world.network.is_clear()
        may_time_out = is_impaired and config.timeout_ms_max < SERVE_MS // 4
        for client in clients:
            if (client.counts[FAIL] or client.counts[INFO]) and not may_time_out:
                text = f"{self} did not serve {client.name}: {client.counts}"
                overload = Exemption.OVERLOAD.when(tiny_tables and not client.counts[INFO])
                world.oracle.accuse("I13", b"", text, unless=overload)

    def end(self) -> None:
        """End the phase and heal the world."""
        self._stopped = True
        self._world.heal()

    def __str__(self) -> str:
        rest = ", ".join(f"{name} {how}" for name, how in self.broken.items())
        return f"the core of {', '.join(self.core)} (permanently broken: {rest})"
