"""Partial failures for application tests: slow nodes, one-way links and thin links."""

from __future__ import annotations

from dynamo.client.errors import ConfigurationError
from dynamo.client.options import Seconds, as_seconds
from dynamo.sim.hardware.network import one_way
from dynamo.sim.harness.membership import ChangeableCluster

STALL_SHARE = 3  # a node stalls for this fraction of the time


class ImpairableCluster(ChangeableCluster):
    """A simulated cluster whose nodes and links can work badly. `heal` ends all of it."""

    _stalls: dict[str, object] | None = None  # node -> the token of its current stalls
    _one_way: tuple[tuple[str, str], ...] = ()
    _impaired: tuple[str, ...] = ()

    def slow(
        self,
        name: str,
        *,
        network: Seconds = 0,
        disk: Seconds = 0,
        cpu: Seconds = 0,
        stall: Seconds = 0,
        loss: float = 0,
    ) -> None:
        """Make a node slow, replacing its earlier slowness.

        `network` delays each message to or from it, and `loss` is the share of them that is lost.
        `disk` is the time of each write. `cpu` is the time of each message, which limits the
        node's capacity. With `stall`, it pauses for that long and runs for twice as long, in turn.
        """
        self._check(name)
        times = {"network": network, "disk": disk, "cpu": cpu, "stall": stall}
        delay_us, disk_us, cpu_us, stall_us = (_microseconds(*item) for item in times.items())
        if type(loss) not in (int, float) or not 0 <= loss <= 1:
            raise ConfigurationError(f"loss must be from 0 to 1, not {loss!r}")
        world, token = self.world, object()
        world.network.slow(name, delay_us // 1_000)
        world.network.lose(name, loss)
        if cpu_us or disk_us or world.hosts[name].capacity is not None:
            world.hosts[name].limit(cpu_us, disk_us // 1_000)
            world.reports_long_steps = True
        self._impaired = (*(x for x in self._impaired if x != name), name)
        self._stalls = (self._stalls or {}) | {name: token}
        if stall_us >= 1_000:
            self._stall(name, token, stall_us // 1_000)

    def _stall(self, name: str, token: object, stall_ms: int) -> None:
        world = self.world
        if self._stalls is not None and self._stalls[name] is token:
            world.pause(name)
            world.at(world.now_ms + stall_ms, world.resume, name)
            world.at(world.now_ms + STALL_SHARE * stall_ms, self._stall, name, token, stall_ms)

    def cut_one_way(self, sources: str | list[str], targets: str | list[str]) -> None:
        """Drop the messages from these nodes to those, but not in the other direction."""
        ends = [[names] if isinstance(names, str) else list(names) for names in (sources, targets)]
        for name in ends[0] + ends[1]:
            self._check(name)
        self._one_way += tuple(links := one_way(*ends))
        self.world.network.cut(links, False)

    def limit_bandwidth(self, name: str, *, mbit: float) -> None:
        """Limit the traffic into and out of a node or a site, in Mbit/s each way. 0 is no limit."""
        if name not in self.sites:
            self._check(name)
        if type(mbit) not in (int, float) or not (mbit == 0 or 0.001 <= mbit <= 1e9):
            raise ConfigurationError(f"mbit must be 0, or from 0.001 to 1e9, not {mbit!r}")
        self.world.network.limit(name, int(mbit * 1e6 / 8))

    def heal(self) -> None:
        """Heal the network partition, and end all slowness and all generated faults."""
        super().heal()
        world, links, self._one_way = self.world, self._one_way, ()
        world.post(world.network.mend(world.now_ms, links, False))
        world.network.bandwidths.clear()
        for name in self._impaired:
            self.slow(name)


def _microseconds(what: str, value: Seconds) -> int:
    seconds = as_seconds(value)
    if type(seconds) not in (int, float) or not 0 <= seconds <= 3_600:
        raise ConfigurationError(f"{what} must be from 0 to 3,600 seconds, not {value!r}")
    return round(seconds * 1e6)
