"""The actions of simulated applications, each written as a generator (see `workload`).

read      read a key
modify    read, then write with that context (occasionally an older one)
blind     write without a context, creating a sibling
auto      overwrite the current value without reading it
storm     `auto` on a key that all clients write, but with no other action
crowd     several such puts at once, as from separate processes
save      read once, then write repeatedly; other clients' writes must survive
change    conditional write; retry on the current value if it has changed
remove    read, then delete with that context
cold      write a key once and never read it, so that only repair can complete its replicas
churn     repeatedly create and delete a few keys, to expose lost tombstones
exhume    delete a key, wait, and rewrite it with no context, the latest one or an older one; no
          deleted value may return
pile      write blindly to one key up to the sibling limit, and occasionally resolve it
chain     modify keys in sequence and read them in reverse, with strict quorums
burst     write many keys at once
borrow    write with another client's context token, occasionally a corrupt one or one for
          another key
set       add an element to a set stored as siblings, merged like `dynamo.merge.union`
extend    add such an element through `kv.modify`; see `modifying`
amend     `extend` a key that other actions overwrite
count, tag, fill
          update a CRDT counter, set or map; see `updates`
last      read and write in a last-write-wins bucket; see `updates`
race, clear, clear_newest
          conditional writes and `delete_all`, see `conditions`
rewrite, cycle
          modify keys that expire, and write them again after their purge; see `expiry`
row, range
          write a key of an ordered group, and read a range of it; see `groups`
guard, discard, revise
          calls that never degrade; see `undegraded`
invalidate, empty
          delete a key or a CRDT through `kv.delete`; see `deleting`
increment, session
          edit a cache integer or a web session; see `edits`
cache, evict
          store a large value that expires or is deleted; see `caching`
repeat    put the same value twice, as a retry does; see `repeats`
quit      exit the application with operations in flight, and restart it
"""

from __future__ import annotations

from collections.abc import Callable, Generator

from dynamo.client.causality.context import Context
from dynamo.client.merge import union
from dynamo.client.protocol.op import Op
from dynamo.core.base import messages as m
from dynamo.core.cluster import ring
from dynamo.sim.admin.inspector import inspector_of
from dynamo.sim.checkers import lww
from dynamo.sim.checkers.availability import has_tiny_tables
from dynamo.sim.checkers.history import INFO, OK
from dynamo.sim.clients.caching import cache, evict
from dynamo.sim.clients.conditions import NEWEST_BUCKET, clear, clear_newest, race
from dynamo.sim.clients.deleting import empty, invalidate
from dynamo.sim.clients.edits import increment, session
from dynamo.sim.clients.expiry import TTL_BUCKET, WITH_DEFAULT_TTL, cycle, rewrite
from dynamo.sim.clients.groups import read_range, write_row
from dynamo.sim.clients.modifying import add_by_modify, elements
from dynamo.sim.clients.repeats import repeat
from dynamo.sim.clients.scans import scan
from dynamo.sim.clients.undegraded import discard, guard, revise
from dynamo.sim.clients.updates import count, fill, last, tag
from dynamo.sim.clients.workload import BLANK, KnownState, Lane, PutResult, SimClient, strict

BUCKET = b"sim"
SET_PREFIX = ring.full_key(BUCKET, b"set")
BORROWED_MAX = 32
DELETED_KEYS = 24  # keys that are deleted, left alone, and written again
MERGES_MAX = 4
CHANGES_MAX = 6
STORM_MS = 300  # how long all clients write the same key; only its last writes are checked at rest
CROWD_PUTS = 6
PUT_REQUESTS_MAX = 3  # of a plain put in a ring without faults
SCANNED_PARTITIONS_MAX = (
    64  # a scan queries every replica of every partition; more would swamp the rest
)

Action = Callable[[SimClient], Lane]


def full(name: str) -> bytes:
    return ring.full_key(BUCKET, name.encode())


def shared(client: SimClient) -> bytes:
    """Return a key that other clients also use, or the loner's private key."""
    profile, rng = client.habit, client.rng
    if profile.loner:
        return full(f"own-{client.name}")
    if profile.hot and rng.random() < profile.hot:
        return full("k0")
    return full(f"k{rng.randrange(profile.keys)}")


def read(client: SimClient) -> Lane:
    key = shared(client)
    known = yield from client.get(key)
    if known is not None and not client.habit.loner and client.rng.random() < 0.2:
        share_context(client, key)


def modify(client: SimClient) -> Lane:
    key = shared(client)
    kept = client.kept(key)
    if kept and client.rng.random() < client.habit.stale:
        client.world.mark("stale context used")
        known: KnownState | None = kept[client.rng.randrange(len(kept))]
    else:
        known = yield from client.get(key)
    if known is None:
        return
    put = yield from client.put(key, known)
    if put.status == INFO and not client.habit.loner and client.rng.random() < 0.2:
        client.world.mark("written again under another id")
        yield from client.put(key, known)


def blind(client: SimClient) -> Lane:
    yield from client.put(shared(client), BLANK, m.BLIND)


def auto(client: SimClient) -> Lane:
    yield from client.replace(shared(client), client.rng.random() < 0.1)


def storm(client: SimClient) -> Lane:
    put = yield from client.replace(full(f"storm{client.world.now_ms // STORM_MS}"))
    write, siblings = put.write, put.known.payloads if put.known else []
    is_contended = put.status != OK or siblings or write.requests > PUT_REQUESTS_MAX
    if is_contended and client.world.faultless and _are_ordered(client):
        text = f"{write} took {write.requests} requests and left {len(siblings)} siblings"
        client.oracle.accuse("I23", write.key, text)


def _are_ordered(client: SimClient) -> bool:
    """Whether all overwrites go to one coordinator, and none abandons its reservation."""
    habits = [x.habit for x in client.world.clients.values() if isinstance(x, SimClient)]
    return not has_tiny_tables(client.world.config) and not any(
        x.wandering or x.pinned or x.via or x.hasty or x.weights.get("quit")
        for x in habits
        if x.weights.get("storm")
    )


def crowd(client: SimClient) -> Lane:
    key = full(f"crowd{client.world.now_ms // STORM_MS}")

    def overwrite() -> Lane:
        yield from client.replace(key, queued=False)

    for _ in range(CROWD_PUTS - 1):
        client.fork(overwrite(), client.rng.randrange(3))
    yield from overwrite()


def save(client: SimClient) -> Lane:
    key = shared(client)
    known = yield from client.get(key)
    for _ in range(client.rng.randrange(2, 6)):
        if known is None:
            return
        put = yield from client.put(key, known)
        known = put.own
    client.world.mark("saved again and again")


def change(client: SimClient) -> Lane:
    key = shared(client)
    known = yield from client.get(key)
    for _ in range(CHANGES_MAX):
        if known is None:
            return
        put = yield from client.put(key, known, m.AUTO, flags=m.IF_SAME)
        if not put.conflict or put.status == INFO:
            return
        client.world.mark("changed anew")
        known = put.known


def remove(client: SimClient) -> Lane:
    key = shared(client)
    known = yield from client.get(key)
    if known is not None:
        yield from client.put(key, known, delete=True)


def cold(client: SimClient) -> Lane:
    yield from client.put(
        full(f"cold-{client.name}-{client.rng.randrange(1 << 30)}"), BLANK, m.BLIND
    )


def churn(client: SimClient) -> Lane:
    key = full(f"churn{client.rng.randrange(2)}")
    known = yield from client.get(key)
    for delete in (False, True, False) if client.rng.random() < 0.5 else (True,):
        if known is None:
            return
        put = yield from client.put(key, known, delete=delete)
        if delete:
            client.world.mark("deleted")
        known = put.known


def rewrite_deleted(client: SimClient) -> Lane:
    key = full(f"grave{client.rng.randrange(DELETED_KEYS)}")
    known = yield from client.get(key)
    if known is None:
        return
    if known.payloads:
        put = yield from client.put(key, known, delete=True)
        known = put.known or known
        client.world.mark("deleted")
    quiet_ms = client.world.config.quiet_ms
    yield 1 + client.rng.randrange(8 * quiet_ms)
    if client.world.now_ms >= client.until_ms:
        return
    way = client.rng.randrange(4)
    kept = client.kept(key)
    if way == 0:
        yield from client.put(key, BLANK, m.BLIND)
    elif way == 1:
        yield from client.replace(key)
    elif way == 2 and kept:
        yield from client.put(key, kept[client.rng.randrange(len(kept))])
    else:
        yield from client.put(key, known)


def add_sibling(client: SimClient) -> Lane:
    key = full("pile")
    if client.rng.random() < 0.05:
        known = yield from client.get(key)
        if known is not None:
            yield from client.put(key, known)
        return
    yield from client.put(key, BLANK, m.BLIND)


def chain(client: SimClient) -> Lane:
    levels = client.spanning(strict(client.world.config, client.copies))
    names = [full(f"chain{i}") for i in range(client.rng.randrange(2, 4))]
    for key in names:
        known = yield from client.get(key, levels)
        if known is None:
            return
        yield from client.put(key, known, levels=levels)
    for key in reversed(names):
        yield from client.get(key, levels)
    client.world.mark("chain of keys completed")


def burst(client: SimClient) -> Lane:
    count = client.rng.randrange(4, 13)
    first = client.rng.randrange(200)
    prepared = [
        client.prepare(full(f"burst{first + i}"), BLANK, m.BLIND, False, None, None)
        for i in range(count)
    ]
    yield [op for op, _, _ in prepared]
    for op, write, is_strict in prepared:
        client.on_written(op, write, is_strict)
    client.world.mark("burst of keys")


def share_context(client: SimClient, key: bytes) -> None:
    """Publish this client's context for a key as a token for other clients."""
    kept = client.kept(key)
    board = client.world.board
    if kept and len(board) < BORROWED_MAX:
        board.append((key, Context(kept[-1].context).to_token(), kept[-1].seen))


def borrow(client: SimClient) -> Lane:
    board = client.world.board
    if client.rng.random() < 0.2:
        yield from forge(client)
        return
    if not board:
        yield from read(client)
        return
    key, token, seen = board.pop(client.rng.randrange(len(board)))
    known = KnownState(bytes(Context.from_token(token)), seen, [])
    client.lend(key, known)
    client.world.mark("context of another client used")
    yield from client.put(key, known, delete=client.rng.random() < 0.1)


def forge(client: SimClient) -> Lane:
    """Write with a context that was not issued for this key, which must be rejected (D4)."""
    key, other = shared(client), shared(client)
    kept = client.kept(other)
    if not kept:
        return
    context = kept[-1].context
    if other == key:
        at = client.rng.randrange(len(context))
        context = context[:at] + bytes([context[at] ^ 1]) + context[at + 1 :]
    client.world.mark("forged context used")
    put = yield from client.put(key, KnownState(context, 0, []))
    if put.status == OK:
        client.oracle.accuse("D4", key, f"{put.write} was acknowledged with a forged context")


def add(client: SimClient) -> Lane:
    """Like `writing.modify` with `merge=dynamo.merge.union`: remerge while others write."""
    key = full(f"set{client.rng.randrange(2)}")
    known = yield from client.get(key)
    for _ in range(MERGES_MAX):
        if known is None:
            return
        put = yield from _write_union(client, key, known)
        known = put.known
        if known is None or not known.payloads:
            return
        client.world.mark("set merged again")


def extend(client: SimClient) -> Lane:
    yield from add_by_modify(client, full(f"set{client.rng.randrange(2)}"))


def _write_union(
    client: SimClient, key: bytes, known: KnownState
) -> Generator[list[Op], None, PutResult]:
    merged = union([elements(payload) for payload in known.payloads]) if known.payloads else []
    return (yield from client.put(key, known, body=",".join(merged).encode()))


def scan_(client: SimClient) -> Lane:
    if client.world.config.partitions > SCANNED_PARTITIONS_MAX:
        yield 1
        return
    client.world.mark("scan begun")
    prefix = b"" if client.rng.random() < 0.3 else full(client.rng.choice(("k", "c", "set")))
    yield from scan(client, prefix)


def inspect(client: SimClient) -> Lane:
    world = client.world
    name = client.rng.choice(list(world.hosts))
    what = client.rng.choice(("status", "hints", "roots", "key", "key", "exchange", "nonsense"))
    if what == "key":
        what = f"key {shared(client).hex()}" if client.rng.random() < 0.9 else "key of nothing"
    inspector_of(world).ask(name, what)
    yield 1


def quit_(client: SimClient) -> Lane:
    """Crash the application with operations in flight, and start a new process."""
    client.world.mark("client died")
    yield 1 + client.rng.randrange(20)
    restart(client)


def restart(client: SimClient) -> None:
    """End a client's process and start its successor, with no state."""
    world = client.world
    if client.gone:  # two lanes ended it at once, and it needs only one successor
        return
    stem, _, run_number = client.name.partition("'")
    client.quit()
    successor = SimClient(
        f"{stem}'{int(run_number or 1) + 1}", client.habit, world, client.rng, client.until_ms
    )
    successor.counts = client.counts
    successor.inherit(client)
    successor.begin(world.now_ms + 1, choose)


ACTIONS: dict[str, Action] = {
    "read": read,
    "modify": modify,
    "blind": blind,
    "auto": auto,
    "remove": remove,
    "cold": cold,
    "churn": churn,
    "exhume": rewrite_deleted,
    "pile": add_sibling,
    "chain": chain,
    "burst": burst,
    "borrow": borrow,
    "set": add,
    "scan": scan_,
    "inspect": inspect,
    "quit": quit_,
    "count": count,
    "tag": tag,
    "fill": fill,
    "last": last,
    "save": save,
    "change": change,
    "extend": extend,
    "repeat": repeat,
    "race": race,
    "clear": clear,
    "clear_newest": clear_newest,
    "rewrite": rewrite,
    "cycle": cycle,
    "row": write_row,
    "range": read_range,
    "storm": storm,
    "crowd": crowd,
    "invalidate": invalidate,
    "empty": empty,
    "revise": revise,
    "amend": lambda client: add_by_modify(client, shared(client)),
    "guard": lambda client: guard(client, shared(client)),
    "discard": discard,
    "increment": increment,
    "session": session,
    "cache": cache,
    "evict": evict,
}
# The buckets whose properties an action needs.
BUCKETS = {
    "last": (lww.BUCKET, lww.LAST_WRITE_WINS),
    "discard": (lww.BUCKET, lww.LAST_WRITE_WINS),
    "cache": (lww.BUCKET, lww.LAST_WRITE_WINS),
    "clear_newest": (NEWEST_BUCKET, lww.LAST_WRITE_WINS),
    "rewrite": (TTL_BUCKET, WITH_DEFAULT_TTL),
}


def choose(client: SimClient) -> Lane:
    """Choose a lane's next action."""
    name = client.rng.choices(client.names, cum_weights=client.limits)[0]
    client.world.mark(f"op {name}")
    return ACTIONS[name](client)
