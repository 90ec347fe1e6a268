"""A device-state service: list a customer's devices, and follow their changes.

Each customer is a group with one key per device. A device that stops reporting expires. Reports
are accepted during node failures and network partitions, and the one that arrives last wins; for
reports that arrive out of order, see `dynamo docs merge-functions`. A dashboard may skip states,
but never returns to a replaced one, and it raises an error if it is disconnected.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import dynamo

SILENT_S = 3600  # a device is dropped this long after its last report


class Devices:
    """The devices of one customer."""

    def __init__(self, kv: dynamo.Bucket[Any], customer: str) -> None:
        self._group = kv.bucket("devices", str).group(customer)

    @staticmethod
    def set_up(kv: dynamo.Bucket[Any]) -> None:
        """Configure the bucket, once per ring."""
        kv.bucket("devices").set_properties(conflicts="newest")

    def report(self, device: str, state: str) -> None:
        self._group.put(device, state, ttl=SILENT_S)

    def remove(self, device: str) -> None:
        self._group.delete(device)

    def states(self) -> dict[str, str]:
        """Return the state of each device, in name order."""
        return {str(entry.key): entry.siblings[0] for entry in self._group.range()}

    def follow(self) -> Iterator[dict[str, str]]:
        """Yield the states of all devices, as they are loaded and after each change."""
        states: dict[str, str] = {}
        for entry in self._group.watch(retry_for=30):
            if entry.exists:
                states[str(entry.key)] = entry.siblings[0]
            else:
                del states[str(entry.key)]
            yield dict(sorted(states.items()))


def main(ring: Any) -> None:
    """Follow Ada's devices through a node failure, a network partition and a join."""
    with ring.client(timeout=10) as kv, ring.client(timeout=10) as screen:
        Devices.set_up(kv)
        ada, dashboard = Devices(kv, "ada"), Devices(screen, "ada").follow()

        def show(event: str, device: str, state: str | None) -> None:
            print(f"{event:21}", next(x for x in dashboard if x.get(device) == state))

        ada.report("lamp", "off")
        ada.report("door", "locked")
        Devices(kv, "bob").report("kettle", "on")
        print(f"{'Listed:':21}", ada.states())
        show("Followed:", "lamp", "off")
        first, second, _ = kv.bucket("devices").group("ada").read("lamp", r="all").trace.answered

        ring.kill(first)
        ada.report("lamp", "on")
        show("A replica is killed:", "lamp", "on")
        ring.start(first)
        ring.wait_converged()

        ring.partition({second}, set(ring.nodes) - {second})
        with ring.client(via=second, w=1, timeout=10) as isolated:
            Devices(isolated, "ada").report("door", "open")
        ring.heal()
        show("A partition heals:", "door", "open")

        ring.change([{"verb": "join", "node": ring.add_node()}])
        ada.remove("lamp")
        show("A node has joined:", "lamp", None)
        print(f"{'Listed:':21}", ada.states())


if __name__ == "__main__":
    with dynamo.local(nodes=5) as ring:
        main(ring)
