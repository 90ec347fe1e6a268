"""The demo's five local nodes, and the actions that can be applied to them.

One thread runs actions, while another may load records. Other threads only read attributes, which
are replaced rather than mutated.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from types import TracebackType
from typing import Any, NamedTuple, Self

import dynamo
from dynamo.admin.progress import wait_until
from dynamo.client.api.blocking import Client
from dynamo.client.calls.converged import unpack_owners
from dynamo.client.calls.results import Written
from dynamo.client.errors import DynamoError, OperationError
from dynamo.demo.records import Records, batches
from dynamo.demo.traffic import CITIES, Traffic
from dynamo.net.addresses import Address

NODES = 5
# A write needs two disks, so the demo leaves two nodes alone.
NODES_UP_MIN = 2
SIDES = (("n1", "n2"), ("n3", "n4", "n5"))
CART = "cart:7"
INITIAL_CART = ["tea"]
# Items that the two sides add, one pair per network partition. The cart is then reset.
CART_ITEMS = (("milk", "jam"), ("bread", "honey"), ("rice", "figs"))
# The carts that a client of the small side updates. They expire, so that no siblings accumulate.
TRIAL_CARTS, TRIAL_TTL_S = 20, 60
LOAD_BATCH = 250
LOAD_TRIES = 5
CALL_S = 5.0
QUERY_TIMEOUT_S = 0.4
# Killed in this order: the first ones of either side of the partition stay longest.
KILL_ORDER = ("n3", "n2", "n5", "n4", "n1")

StatusReply = dict[str, Any]


class ActionUnavailable(DynamoError):
    """The action is not possible in the current state. The message explains why."""


class SideWrite(NamedTuple):
    """The value written on one side of a network partition, and the nodes that stored it."""

    via: str
    value: list[str]
    acked_by: list[str]
    fallbacks: dict[str, str]


class Trial(NamedTuple):
    """The outcome of updating carts through the small side of a network partition."""

    always_available: bool
    failed: int
    total: int = TRIAL_CARTS

    @property
    def text(self) -> str:
        if self.always_available:
            succeeded = self.total - self.failed
            return f"{succeeded} of {self.total} succeeded with always_available=True"
        return f"{self.failed} of {self.total} failed by default"


class DemoRing:
    """A context manager that owns the ring, a client and the background load."""

    def __init__(self, path: Path | None, records: Records) -> None:
        self.records = records
        self.ring = dynamo.local(nodes=NODES, path=path)
        self.down: tuple[str, ...] = ()  # in the order in which they died
        self.sides: tuple[tuple[str, ...], ...] = ()
        self.loaded = 0
        self._open = ExitStack()

    def __enter__(self) -> Self:
        # Closed in reverse: first the load, then the clients, and last the nodes.
        with ExitStack() as opened:
            opened.enter_context(self.ring)
            status = self.ring.status()
            self.addresses = {node["name"]: _address(node["address"]) for node in status["nodes"]}
            self._transport, self.key_file = self.ring._transport, self.ring._key_file
            self.owners = self._owners()
            self.kv: Client = opened.enter_context(self.ring.client(timeout=CALL_S, slow_call=0))
            self.traffic = opened.enter_context(Traffic(self.ring, self.records.cities))
            self._open = opened.pop_all()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._open.close()

    def _owners(self) -> list[tuple[str, ...]]:
        """Return the replicas of each partition. Failures do not change them."""
        for reply in self._transport.ring(self.addresses, 5.0).values():
            return unpack_owners(reply.owners, [member[0] for member in reply.members])
        return []

    # --- queries --------------------------------------------------------------------------------

    @property
    def url(self) -> str:
        """The URL of one running node, from which a client discovers the others."""
        up = [name for name in self.addresses if name not in self.down]
        return f"dynamo://{self.addresses[up[0]]}"

    def statuses(self, what: str = "status") -> dict[str, StatusReply]:
        """Return the status of each node, skipping those that were killed."""
        down = self.down
        asked = {name: at for name, at in self.addresses.items() if name not in down}
        return self._transport.status(asked, what, QUERY_TIMEOUT_S)

    def hints_for(self, hint_target: str) -> int:
        """Return the number of pending hints for the node `hint_target`."""
        return sum(state["hints"].get(hint_target, 0) for state in self.statuses().values())

    # --- actions --------------------------------------------------------------------------------

    def load(self, progress: Callable[[int], None]) -> None:
        """Store the initial cart and all records. `progress` gets the total after each batch.

        After an error, call it again to resume.
        """
        if not self.loaded:
            seen = self.kv.read(CART)
            self.kv.put(CART, INITIAL_CART, context=seen.context)
        cities = self.kv.bucket(CITIES)
        for batch in batches(self.records.cities, LOAD_BATCH, self.loaded):
            left = batch
            for _ in range(LOAD_TRIES):
                # Nodes may be killed meanwhile, and then the last calls to them fail.
                failed = cities.put_many(left, raise_on_error=False).failed
                left = {key: batch[key] for key in failed}
                if not left:
                    break
            else:
                raise next(iter(failed.values()))
            self.loaded += len(batch)
            progress(self.loaded)

    def verify_cities(self) -> int:
        """Read every record from all three replicas, and return how many are correct."""
        cities = self.kv.bucket(CITIES)
        equal = 0
        for batch in batches(self.records.cities, LOAD_BATCH):
            values = cities.get_many(list(batch), r="all").found
            equal += sum(values.get(key) == city for key, city in batch.items())
        return equal

    def kill(self) -> str:
        """Kill the next node with SIGKILL, and return its name."""
        if NODES - len(self.down) <= NODES_UP_MIN:
            raise ActionUnavailable(
                "Writes need the last two nodes. Press r to restart the others."
            )
        name = next(name for name in KILL_ORDER if name not in self.down)
        self.down = (*self.down, name)
        self.ring.kill(name)
        return name

    def restart(self) -> tuple[str, ...]:
        """Restart all killed nodes, and return their names."""
        if not self.down:
            raise ActionUnavailable("All nodes are up.")
        names = self.down
        for name in names:
            self.ring.start(name)
            self.down = tuple(other for other in self.down if other != name)
        return names

    def partition(self) -> None:
        """Read the cart for `write_sides`, then partition the network."""
        if self.sides:
            raise ActionUnavailable("The network is already partitioned. Press h to heal it.")
        if len(self.down) > 1:
            raise ActionUnavailable("One side would have too few nodes to write. Press r first.")
        self._shared_cart = self._cart_before()
        self.sides = SIDES
        self.ring.partition(*SIDES)

    def try_small_side(self, always_available: bool) -> Trial:
        """Update carts with a client that reaches only the small side of the network partition."""
        small, large = SIDES

        def is_detected() -> bool:
            states = [state for name, state in self.statuses().items() if name in small]
            return all(state["peers"].get(name) == "down" for state in states for name in large)

        wait_until(is_detected, CALL_S, 0.1)  # until then, each failure would take a timeout
        failed = 0
        with self.ring.client(
            small[0], timeout=CALL_S, slow_call=0, always_available=always_available
        ) as kv:
            carts = kv.bucket("carts", merge=dynamo.merge.union)
            for number in range(TRIAL_CARTS):
                try:
                    carts.modify(str(number), lambda cart: [*cart, "tea"], [], ttl=TRIAL_TTL_S)
                except OperationError:
                    failed += 1
        return Trial(always_available, failed)

    def write_sides(self) -> list[SideWrite]:
        """Add a different item to the cart on each side of the network partition."""
        before = self._shared_cart
        turn = len(before.siblings[0]) // 2 % len(CART_ITEMS)
        return [
            self._write_side(names, item, before)
            for names, item in zip(SIDES, CART_ITEMS[turn], strict=True)
        ]

    def _cart_before(self) -> Any:
        """Read the cart, resetting it first if it has siblings or is too long."""
        entry = self.kv.read(CART)
        wanted = entry.siblings[0] if len(entry.siblings) == 1 else INITIAL_CART
        if len(wanted) > 2 * len(CART_ITEMS):
            wanted = INITIAL_CART
        if entry.siblings == [wanted]:
            return entry
        self.kv.put(CART, wanted, context=entry.context)
        return self.kv.read(CART)

    def _write_side(self, names: tuple[str, ...], item: str, before: Any) -> SideWrite:
        via = next(name for name in names if name not in self.down)
        value = [*before.siblings[0], item]
        with self.ring.client(via=via, timeout=CALL_S, slow_call=0) as client:
            written: Written = client.put(CART, value, context=before.context)
        return SideWrite(via, value, written.acked_by, written.stand_ins)

    def heal(self) -> None:
        """End the partition."""
        if not self.sides:
            raise ActionUnavailable("The network is not partitioned.")
        self.ring.heal()
        self.sides = ()

    def wait_converged(self, timeout: float) -> float:
        """Wait until the replicas converge, and return the elapsed seconds."""
        began = time.monotonic()
        self.ring.wait_converged(timeout)
        return time.monotonic() - began

    def cart(self, **options: Any) -> list[list[str]]:
        """All values of the cart."""
        values: list[list[str]] = self.kv.read(CART, **options).siblings
        return sorted(values)

    def resolve(self) -> list[str]:
        """Replace the cart's siblings with their union, and return it."""
        entry = self.kv.read(CART)
        if len(entry.siblings) < 2:
            raise ActionUnavailable(f"{CART} has no siblings to merge.")
        merged: list[str] = dynamo.merge.union(entry.siblings)
        self.kv.put(CART, merged, context=entry.context)
        return merged


def _address(text: str) -> Address:
    host, _, port = text.rpartition(":")
    return Address(host, int(port))


def cart_text(value: list[str]) -> str:
    """Format a cart as `[tea, milk]`."""
    return f"[{', '.join(map(str, value))}]"


def names_text(names: tuple[str, ...] | list[str]) -> str:
    """Format names as `n1, n2 and n3`."""
    if len(names) < 2:
        return "".join(names)
    return f"{', '.join(names[:-1])} and {names[-1]}"
