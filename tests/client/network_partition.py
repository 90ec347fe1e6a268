"""Simulated rings in which a client reaches too few replicas for a quorum."""

KEYS = [f"cart:{number}" for number in range(40)]
SMALL = {"n1", "n2"}
DETECTED_S = 10  # longer than `suspicion_ms`


class Partitioned:
    """Five nodes with a value in every key, and the keys by their replicas on the small side."""

    def __init__(self, ring):
        self.ring = ring
        self.strict = ring.client()
        self.strict.put_many({key: ["tea"] for key in KEYS}).check()
        ring.wait_converged()
        self.by_count = {0: [], 1: [], 2: []}
        for key in KEYS:
            owners = self.strict.read(key, explain=True).trace.owners
            self.by_count[len(SMALL.intersection(owners))].append(key)
        self.none, self.one, self.two = (keys[0] for keys in self.by_count.values())
        self.small = ring.client(via="n1", always_available=True)
        self.large = ring.client(via="n5", always_available=True)

    def cut(self, side=SMALL, seconds=DETECTED_S):
        self.ring.partition(side, set(self.ring.nodes) - side)
        self.ring.advance(seconds)
        return self

    def heal(self):
        self.ring.heal()
        self.ring.wait_converged()


def alone(ring, **options):
    """Leave only n3 running, and return a client with the option."""
    ring.kill("n1")
    ring.kill("n2")
    ring.advance(DETECTED_S)
    return ring.client(always_available=True, **options)


def append(item):
    return lambda cart: [*cart, item]


ENFORCED = {
    "r on a call": lambda kv: kv.get("cart", r=2),
    "w on a call": lambda kv: kv.put("cart", [], w="quorum"),
    "r on a view": lambda kv: kv.with_options(r="quorum").get("cart"),
    "w on a view": lambda kv: kv.with_options(w=2).modify("cart", append("jam"), []),
    "pr": lambda kv: kv.get("cart", pr=2),
    "pw": lambda kv: kv.put("cart", [], pw=2),
    "durable": lambda kv: kv.put("cart", [], durable=True),
    "strict read": lambda kv: kv.get("cart", sloppy=False),
    "strict write": lambda kv: kv.put("cart", [], sloppy=False),
    "add": lambda kv: kv.add("new", 1),
    "if_match": lambda kv: kv.put("cart", [], if_match=kv.read("cart")),
    "delete if_match": lambda kv: kv.delete("cart", if_match=kv.read("cart")),
    "setdefault": lambda kv: kv.setdefault("new", 1),
    "pop": lambda kv: kv.pop("cart"),
    "touch": lambda kv: kv.touch("cart", 60),
    "scan": lambda kv: list(kv.scan()),
    "range": lambda kv: list(kv.group("orders").range()),
    "watch": lambda kv: kv.watch("cart").poll(30),
    "delete_all": lambda kv: kv.delete_all(),
}
