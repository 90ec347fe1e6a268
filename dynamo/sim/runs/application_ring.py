"""The nodes and faults of a simulated ring for application tests.

`dynamo.sim.Ring` adds blocking and asyncio clients to `SimulatedCluster`. They need threads and
codecs, which the simulator must not use, so they are in `dynamo.sim.harness.ring`.

The methods match those of `dynamo.local`, so a test can run on either. Virtual time passes only
while a call is waiting, or in `advance`.

Faults are generated one time window at a time, so that network partitions also include newly
created clients. The test's own actions take precedence: a node that it killed is not restarted when
a generated fault ends.

    none     1 to 4 ms of latency and no faults
    mild     occasional crashes, pauses, slow nodes and network partitions
    storm    nearly continuous faults, including disk loss within the durability guarantee
    [kinds]  these kinds (see `faults`), as often as in a storm, on a reliable network
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import fields
from difflib import get_close_matches
from typing import Any, NamedTuple

import msgspec

from dynamo.client.errors import ConfigurationError
from dynamo.client.protocol.engine import Engine
from dynamo.client.protocol.op import Op
from dynamo.core.base import messages as m
from dynamo.core.base.config import DEFAULT_SITE, SITES_MAX, Config, check_site_name
from dynamo.core.base.spaces import RING
from dynamo.core.cluster.membership_ops import Refusal
from dynamo.core.node import Node
from dynamo.sim.checkers.oracle import Oracle
from dynamo.sim.clients.caller import Caller, Ended
from dynamo.sim.cluster.world import World
from dynamo.sim.failures.faults import KINDS, PARTIAL, schedule
from dynamo.sim.failures.nemesis import Nemesis
from dynamo.sim.hardware.machine import NEVER_MS, Host
from dynamo.sim.hardware.network import Frame, Network, NetworkConditions

NODES_MAX = 20
SETTLE_MS = 300  # time for all nodes to hear from each other after starting
WINDOW_MS = 500  # faults are generated one window of this length at a time
READY_MS = 3_000  # as in `dynamo.local`; with a peer down, some partitions may be unable to sync
LOG_LINES_MAX = 40_000
RTT_S_MAX = 0.8  # a move needs a round trip within `paxos.rules.ATTEMPT_MS`
OPERATOR = b"(operator)"  # the client token of `_World.command`

# The timeouts of `dynamo.local`, so that a failed node is marked DOWN as quickly.
SETTINGS = {
    "partitions": 64,
    "probe_ms": 200,
    "probe_timeout_ms": 400,
    "suspicion_ms": 1_500,
    "exchange_ms": 1_000,
    "background_timeout_ms": 2_000,
}
_NAMES = [item.name for item in fields(Config)]
_KINDS = (*KINDS, *PARTIAL)


class FaultPlan(NamedTuple):
    """The fault kinds, frequency, duration and network conditions of a test."""

    kinds: tuple[str, ...]
    every_ms: int
    longest_ms: int
    conditions: NetworkConditions


CALM = NetworkConditions(delay_ms=1, jitter_ms=3)
# A test's calls take milliseconds, so they would never meet faults that are seconds apart.
PLANS = {
    "none": FaultPlan((), 0, 0, CALM),
    "mild": FaultPlan(
        ("kill", "pause", "split", "slow"),
        200,
        600,
        NetworkConditions(delay_ms=1, jitter_ms=5, straggle=0.01, straggle_ms=100),
    ),
    "storm": FaultPlan(
        (
            "kill",
            "after",
            "sending",
            "blackout",
            "pause",
            "split",
            "ring",
            "deaf",
            "mute",
            "slow",
            "wipe",
            "torn",
            "skew",
        ),
        120,
        1_000,
        NetworkConditions(
            delay_ms=1, jitter_ms=10, loss=0.02, double=0.02, straggle=0.02, straggle_ms=200
        ),
    ),
}


def plan(faults: str | Sequence[str]) -> FaultPlan:
    """Return the plan for `faults`. Raises ConfigurationError if it is invalid."""
    if isinstance(faults, str):
        if faults in PLANS:
            return PLANS[faults]
        raise ConfigurationError(
            f"faults must be one of {', '.join(PLANS)}, or a list of kinds, not {faults!r}. "
            f"Kinds are: {', '.join(_KINDS)}"
        )
    kinds = tuple(faults)
    for kind in kinds:
        if kind not in (*_KINDS, "site"):
            close = get_close_matches(str(kind), _KINDS, 1)
            suggestion = f"; did you mean {close[0]!r}?" if close else "."
            raise ConfigurationError(
                f"no fault {kind!r}{suggestion} Kinds are: {', '.join(_KINDS)}"
            )
    return FaultPlan(kinds, 120, 1_000, CALM)


def _layout(nodes: int | None, sites: Mapping[str, int] | None, first: str) -> dict[str, str]:
    """Return each node's site. Raises ConfigurationError for invalid counts or site names."""
    if sites is None:
        sites = {first: 3 if nodes is None else nodes}
    elif not isinstance(sites, Mapping) or not 1 <= len(sites) <= SITES_MAX:
        raise ConfigurationError(f"sites must map 1 to {SITES_MAX} names to counts, not {sites!r}")
    for count in sites.values():
        if type(count) is not int or not 1 <= count <= NODES_MAX:
            raise ConfigurationError(f"nodes must be 1 to {NODES_MAX}, not {count!r}")
    try:
        places = [check_site_name(site) for site, count in sites.items() for _ in range(count)]
    except ValueError as error:
        raise ConfigurationError(str(error)) from None
    if nodes not in (None, 3, len(places)):  # 3 is the default
        raise ConfigurationError(f"nodes={nodes!r} differs from the {len(places)} nodes in sites")
    return {f"n{number}": site for number, site in enumerate(places, 1)}


def _config(nodes: int, settings: dict[str, Any]) -> Config:
    """Validate the node settings. `nodes` is the size of the smallest site."""
    for name in settings:
        if name not in _NAMES:
            close = get_close_matches(name, _NAMES, 1)
            suggestion = (
                f"; did you mean {close[0]!r}?" if close else f". Known: {', '.join(_NAMES)}"
            )
            raise ConfigurationError(f"unknown option {name!r}{suggestion}")
    try:
        config = Config(**{**SETTINGS, **settings})
    except ValueError as error:
        raise ConfigurationError(str(error)) from None
    for level in ("r", "w"):
        if getattr(config, level) > nodes:
            raise ConfigurationError(
                f"{level}={getattr(config, level)} can never be met by {nodes} nodes"
            )
    return config


class _World(World):
    """A world in which nodes that the test stopped stay stopped."""

    def __init__(self, *args: Any, **more: Any) -> None:
        super().__init__(*args, **more)
        self.held_down: dict[str, None] = {}
        self.held_still: dict[str, None] = {}
        self._client_scheduler.tokens[OPERATOR.decode()] = OPERATOR
        self._reply: m.Message | None = None

    def command(self, name: str, verb: str, body: Mapping[str, Any]) -> dict[str, Any]:
        """Have a node handle a CHANGE request at once, and return the reply. Raises Refusal."""
        host, sender = self.hosts[name], OPERATOR.decode()
        request = m.Change(1, READY_MS, verb, msgspec.json.encode(dict(body)))
        host.queue.append((sender, Frame(sender, 0, self.now_ms, [request])))
        self._turn(host)
        reply, self._reply = self._reply, None
        if not isinstance(reply, m.Changed):
            raise Refusal(f"{name} did not accept {verb!r}")
        result: dict[str, Any] = msgspec.json.decode(reply.body)
        if not reply.done:
            raise Refusal(result["error"], result["try"])
        return result

    def _send(
        self, host: Host, node: Node, outbox: list[tuple[Any, m.Message]], clock_ms: int
    ) -> None:
        self._reply = next((message for to, message in outbox if to is OPERATOR), None)
        super()._send(host, node, [x for x in outbox if x[0] is not OPERATOR], clock_ms)

    def start(self, name: str) -> None:
        if name not in self.held_down:
            super().start(name)

    def resume(self, name: str) -> None:
        if name not in self.held_still:
            super().resume(name)

    def turn(self) -> None:
        """Advance to the next scheduled time and run its events."""
        self.run_until(self.next_ms if self.next_ms != NEVER_MS else self.now_ms + 1)
        if len(self.log) > LOG_LINES_MAX:
            del self.log[: LOG_LINES_MAX // 2]

    def tick_until(self, until_ms: int) -> bool:
        """Run one `turn` if one is due by `until_ms`. Otherwise, advance and return False."""
        if self.next_ms <= until_ms:
            self.turn()
            return True
        self.run_until(until_ms)
        return False


class LoggingCaller(Caller):
    """The engine and call log of one client of a simulated cluster."""

    def __init__(
        self,
        name: str,
        cluster: SimulatedCluster,
        rng: random.Random,
        via: str = "",
        max_in_flight: int = 10_000,
        max_queued_bytes: int = 64 << 20,
        site: str = "",
    ) -> None:
        super().__init__(name, cluster.world, rng)
        site_of = self.world.network.sites
        location = site or site_of.get(via) or cluster._oldest_site()
        cluster._place([name], location)
        nodes = list(cluster.nodes)
        rng.shuffle(nodes)
        nodes.sort(key=lambda node: site_of.get(node) != location)
        seeds = [self.world.address_of[node] for node in nodes]
        self.engine = Engine(
            seeds,
            rng,
            via=self.world.address_of.get(via, via),
            max_in_flight=max_in_flight,
            max_queued_bytes=max_queued_bytes,
            site=site,
        )
        self._calls = cluster.calls
        self._closed = False
        self._written = 0

    @property
    def busy(self) -> bool:
        """Whether any operation is in flight."""
        return bool(self._ended)

    def send(self, op: Op, ended: Ended) -> None:
        """Start an operation. `ended` is called when it finishes, possibly before this returns."""
        self._note(op, False)

        def end(op: Op) -> None:
            self._note(op, True)
            ended(op)

        self.submit(op, end)
        self.world.attend(self)

    def _register_put(self, op: Op) -> None:
        """Timelines name a write after its client, and the oracle must know of it."""
        self._written += 1
        uid = f"{self.name}.{self._written}"
        delete = bool(op.flags & m.DELETE)
        self.world.oracle.begin_write(op.key, uid, None, self.world.now_ms, delete)
        self.world.payloads[op.params.payload] = uid
        self.world.uids[op.put_id] = uid

    def _note(self, op: Op, ended: bool) -> None:
        if op.kind is m.Wait:
            return  # the long polls and timers of watches would displace the calls
        self._calls.append((self.world.now_ms, self.name, op, ended))
        if len(self._calls) > LOG_LINES_MAX:
            del self._calls[: LOG_LINES_MAX // 2]

    def cancel(self, op: Op) -> None:
        """Abandon an operation, and start those that have waited for its call."""
        self._ended.pop(op, None)
        self.engine.cancel(self.world.now_ms, op)
        self._report()
        self.world.attend(self)

    def close(self, error: Callable[[], Any]) -> None:
        """Fail all in-flight operations and ignore further responses."""
        self._closed = True
        self.engine.fail_all(self.world.now_ms, error)
        self._report()

    def receive(self, now_ms: int, frame: Any) -> None:
        if not self._closed:
            super().receive(now_ms, frame)


class SimulatedCluster:
    """Nodes under virtual time, with methods to inject faults."""

    def __init__(
        self,
        nodes: int | None = None,
        *,
        sites: Mapping[str, int] | None = None,
        rtt: float = 0.04,
        seed: int = 0,
        faults: str | Sequence[str] = "none",
        **node_options: Any,
    ) -> None:
        site_of = _layout(nodes, sites, node_options.get("first_site", DEFAULT_SITE))
        first = site_of["n1"]
        if node_options.setdefault("first_site", first) != first:
            raise ConfigurationError(f"first_site must be {first!r}, the first of sites")
        config = _config(min(Counter(site_of.values()).values()), node_options)
        if type(rtt) not in (int, float) or not 0 <= rtt <= RTT_S_MAX:
            raise ConfigurationError(f"rtt must be 0 to {RTT_S_MAX} seconds, not {rtt!r}")
        if type(seed) is not int:
            raise ConfigurationError(f"seed must be a whole number, not {seed!r}")
        self.seed = seed
        self.faults = faults
        self.nodes: list[str] = list(site_of)
        self.calls: list[tuple[int, str, Op, bool]] = []  # time, client, operation, finished
        self._plan = plan(faults)
        self._rng = random.Random(f"{seed}/stage")
        self._blocked_links: list[tuple[str, str]] = []
        self._group_of: dict[str, int] = {}  # node -> its set in `partition`
        self._isolated_sites: list[str] = []
        self._injecting = False
        self._is_open = False
        self._layout = f"nodes={len(site_of)}" if sites is None else f"sites={sites}, rtt={rtt}"
        network = Network(random.Random(f"{seed}/network"), CALM)
        network.sites, network.site_delay_ms = site_of, round(rtt * 500)
        founders = [name for name in site_of if site_of[name] == first]
        self.world = _World(seed, founders, config, network, Oracle(), check_rows_every=1 << 30)
        for name in self.nodes[len(founders) :]:
            self.world.add_host(name, site_of[name])
        if len(self.nodes) == 2:  # a difference between two clocks would extend every TTL
            one, other = self.world.hosts.values()
            other.set_wall(one.wall_ms)
        self.world.logging = True
        self._nemesis = Nemesis(self.world, False, w=0)

    def __repr__(self) -> str:
        return f"dynamo.sim.Ring({self._layout}, seed={self.seed}, faults={self.faults!r})"

    def _check_open(self) -> None:
        if not self._is_open:
            raise RuntimeError("this ring is not open: use it in a with block")

    @property
    def sites(self) -> dict[str, list[str]]:
        """The nodes of each site, oldest site first."""
        site_of = self.world.network.sites
        sites = dict.fromkeys(site_of[name] for name in self.world.hosts if name in site_of)
        members = {site: [x for x in self.nodes if site_of.get(x) == site] for site in sites}
        return {site: names for site, names in members.items() if names}

    def _nodes_of(self, site: str) -> list[str]:
        if site not in self.sites:
            raise ValueError(f"no site {site!r}; this ring has {', '.join(self.sites)}")
        return self.sites[site]

    def _responsive(self) -> dict[str, Node]:
        """The nodes that are running and not paused."""
        hosts = (self.world.hosts[name] for name in self.nodes)
        return {host.name: host.node for host in hosts if host.node is not None and not host.paused}

    def _oldest_site(self) -> str:
        """The oldest site that is not retired, which clients without `site=` use."""
        known = (site for node in self._responsive().values() for site in node.cluster.site_list())
        names = (site.name for site in known if site.n and site.name in self.sites)
        return next(names, self.world.config.first_site)

    # --- time -------------------------------------------------------------------------------------

    @property
    def now(self) -> float:
        """Virtual seconds since the ring was made."""
        return self.world.now_ms / 1000

    def advance(self, seconds: float) -> None:
        """Advance virtual time. Pass this to the code under test in place of `time.sleep`."""
        until_ms = self.world.now_ms + round(seconds * 1000)
        while self.world.tick_until(until_ms):
            pass

    def _start_all(self) -> None:
        for name in self.nodes:
            self.world.start(name)
        self.world.run_until(SETTLE_MS)

    def _begin_faults(self) -> None:
        if self._plan.kinds or self._plan.conditions is not CALM:
            self._injecting = True
            self.world.network.conditions = self._plan.conditions
            self.world.at(self.world.now_ms, self._draw_faults)

    def _draw_faults(self) -> None:
        if not self._injecting or not self._plan.kinds:
            return
        world, chosen = self.world, self._plan
        faults = schedule(
            self._rng,
            chosen.kinds,
            self.nodes,
            list(world.clients),
            WINDOW_MS,
            chosen.every_ms,
            chosen.longest_ms,
        )
        self._nemesis.add([fault._replace(at_ms=world.now_ms + fault.at_ms) for fault in faults])
        world.at(world.now_ms + WINDOW_MS, self._draw_faults)

    def calm(self) -> None:
        """Stop and revert the generated faults. Faults that the test injected remain."""
        if self._injecting:
            self._injecting = False
            self._blocked_links = []
            self._nemesis.stop()
            self.world.record("fault", "no drawn faults from here on")
            self.world.network.conditions = CALM
            self._update_links()

    # --- one node ---------------------------------------------------------------------------------

    def kill(self, name: str) -> None:
        """Crash a node. Does nothing if it is not running."""
        self._check(name)
        self.world.held_down[name] = None
        self.world.held_still.pop(name, None)
        if self.world.hosts[name].node is not None:
            self.world.kill(name)

    def stop(self, name: str) -> None:
        """Shut a node down cleanly, after it has finished or rejected its requests."""
        self._check(name)
        self.resume(name)
        self.advance(0.001)
        host = self.world.hosts[name]
        if (node := host.node) is not None:
            node.cluster.drain(True)
            for _ in range(node.shutdown.timeout_ms):
                if node.shutdown.is_complete(host.clock(self.world.now_ms)):
                    break
                self.advance(0.001)
        self.world.end(name)
        self.kill(name)

    def start(self, name: str) -> None:
        """Start a node that was killed, stopped or wiped; a paused one is resumed."""
        self._check(name)
        self.world.held_down.pop(name, None)
        self.world.held_still.pop(name, None)
        self.world.start(name)
        self.world.resume(name)
        self._await_ready(name)

    def pause(self, name: str) -> None:
        """Pause a node. Its connections stay open, but it does not respond."""
        self._running(name)
        self.world.held_still[name] = None
        self.world.pause(name)

    def resume(self, name: str) -> None:
        """Resume a paused node. Does nothing if it is not paused."""
        self._check(name)
        if self.world.held_still.pop(name, "") is None:
            self.world.resume(name)
            self._await_ready(name)

    def wipe(self, name: str) -> None:
        """Crash a node and erase its disk. The next `start` brings it back empty."""
        self.kill(name)
        self.world.wipe(name)
        disks = [self.world.hosts[other].disk for other in self.nodes]
        if all(disk.peek(RING, b"confirmed") is None for disk in disks):
            self.world.census.issue_permits()  # as an operator does to reset a ring

    def _check(self, name: str) -> None:
        if name not in self.world.hosts:
            raise ValueError(f"no node {name!r}; this ring has {', '.join(self.nodes)}")

    def _running(self, name: str) -> None:
        self._check(name)
        if self.world.hosts[name].node is None:
            raise RuntimeError(f"{name} is not running: start it first")

    def _await_ready(self, name: str) -> None:
        """Wait until a node is synced and sees all reachable peers, for at most READY_MS."""
        until_ms = self.world.now_ms + READY_MS
        while self.world.now_ms < until_ms and not self._is_ready(name):
            self.advance(0.02)

    def _is_ready(self, name: str) -> bool:
        node = self.world.hosts[name].node
        if node is None:
            return False
        seen = node.detector.states()
        return node.ready and all(
            seen.get(other) == "up" and peer.detector.states().get(name) == "up"
            for other, peer in self._responsive().items()
            if other != name and not self._is_partitioned(name, other)
        )

    # --- partitions -------------------------------------------------------------------------------

    def partition(self, *sets: Iterable[str]) -> None:
        """Create a network partition: no message passes between the given sets of nodes.

        Nodes that are not named form one further group. Replaces an earlier partition or `cut_off`.
        Clients reach every node, as they do in `dynamo.local`.
        """
        group_of: dict[str, int] = {}
        for number, names in enumerate(sets):
            for name in [names] if isinstance(names, str) else names:
                self._check(name)
                if group_of.setdefault(name, number) != number:
                    raise ValueError(f"{name} is in two sets of the partition")
        groups: dict[int, list[str]] = {}
        for name in self.nodes:
            groups.setdefault(group_of.get(name, -1), []).append(name)
        self._restore_links()
        self._group_of = group_of
        self._update_links()
        self.world.record("fault", "partition", "", 0, list(groups.values()))

    def cut_off(self, site: str) -> None:
        """Disconnect a site, with its clients, from all other sites until `heal`."""
        self._nodes_of(site)
        self._isolated_sites.append(site)
        self._update_links()
        self.world.record("fault", "cut off", site)

    def heal(self) -> None:
        """Heal the network partition, and stop and revert all generated faults."""
        self.calm()
        self._restore_links()

    def _restore_links(self) -> None:
        if self._blocked_links:
            self.world.record("fault", "the partition is healed")
        self._group_of, self._isolated_sites = {}, []
        self._update_links()

    def _place(self, names: Iterable[str], site: str | None) -> None:
        """Locate nodes or clients in a site, and apply the test's network partitions to them."""
        if site is not None:
            self.world.network.sites.update(dict.fromkeys(names, site))
        self._update_links()

    def _is_partitioned(self, name: str, node: str) -> bool:
        """Whether the test has separated a node or client from a node."""
        own_site, node_site = map(self.world.network.sites.get, (name, node))
        if own_site != node_site and (
            own_site in self._isolated_sites or node_site in self._isolated_sites
        ):
            return True
        return name in self.world.hosts and self._group_of.get(name) != self._group_of.get(node)

    def _update_links(self) -> None:
        world, earlier = self.world, self._blocked_links
        ends = [*world.hosts, *world.clients] if self._isolated_sites or self._group_of else []
        pairs = [
            (name, node)
            for name in ends
            for node in world.hosts
            if self._is_partitioned(name, node)
        ]
        self._blocked_links = [*pairs, *((node, name) for name, node in pairs)]
        world.network.cut(self._blocked_links, False)
        world.post(world.network.mend(world.now_ms, earlier, False))
