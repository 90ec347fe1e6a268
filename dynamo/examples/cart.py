"""The Dynamo paper's shopping cart, built on a CRDT set.

Two devices can change one cart concurrently, even during a network partition. Additions are never
lost, and a removed item stays removed unless it was added again concurrently. The paper merges
whole carts, so "deleted items can resurface". Here, that happens only if an add reached a node just
as it became isolated, and was retried on another node.

The cart is a set of lines with unique ids. Adding tea twice creates two lines, a removal affects
only the lines that the client has read, and a line that is delivered twice appears once.
"""

from __future__ import annotations

from collections import Counter
from typing import Any
from uuid import uuid4

import dynamo


class Cart:
    """The cart of one customer."""

    def __init__(self, kv: dynamo.Bucket[Any], customer: str) -> None:
        # With r=1, the cart is readable from one replica, although it may be stale.
        self._lines = kv.bucket("carts").with_options(r=1).set(customer)

    def add(self, item: str, count: int = 1) -> None:
        """Add an item. Raises DynamoError if the write was not acknowledged."""
        self._lines.add((uuid4().hex, item, count))

    def remove(self, item: str) -> None:
        """Remove every line for this item that this client can see."""
        self._lines.discard(*(line for line in self._lines.value if line[1] == item))

    def items(self) -> dict[str, int]:
        """Return the quantity of each item."""
        quantities: Counter[str] = Counter()
        for _, item, count in self._lines.value:
            quantities[item] += count
        return dict(sorted(quantities.items()))


def main(ring: Any) -> None:
    """Change one cart on both sides of a network partition."""
    # The timeout leaves the nodes time to detect the network partition.
    with ring.client(via="n1", timeout=5) as one, ring.client(via="n4", timeout=5) as other:
        phone, laptop = Cart(one, "ada"), Cart(other, "ada")
        phone.add("tea", 2)
        phone.add("soap")
        ring.wait_converged()
        print("Ada's cart:            ", laptop.items())

        ring.partition({"n1", "n2"}, {"n3", "n4", "n5"})
        phone.add("milk")
        laptop.add("tea")
        laptop.remove("soap")
        print("Network partition: her phone adds milk; her laptop adds tea and removes the soap.")
        print("The phone shows:       ", phone.items())
        print("The laptop shows:      ", laptop.items())

        ring.heal()
        ring.wait_converged()
        print("After the merge:       ", phone.items())


if __name__ == "__main__":
    with dynamo.local(nodes=5) as ring:
        main(ring)
