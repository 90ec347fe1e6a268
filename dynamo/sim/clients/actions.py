"""The actions of simulated applications, each written as a generator (see `workload`).

read      read a key
modify    read, then write; occasionally with `context=`, which may be an older one
blind     write without a context, creating a sibling
auto      put or delete without reading first: in a new request, or after the caller's earlier calls
script    overwrite a new key several times, also from short-lived clients; see `scripts`
storm     `auto` on a key that all clients write, but with no other action
crowd     several such puts at once, as from separate processes
stampede  several workers read one key, and write it at once; see `stampedes`
save      read once, then write repeatedly; other clients' writes must survive
overlap   read and write one key concurrently in one request or session
reread    write at `w=1`, and read at `r=1` from any node, which only a session makes safe
change    `modify` without a merge function, and resolve the conflict if it raises one
remove    read, then delete with that context
cold      write a key once and never read it, so that only repair can complete its replicas
churn     repeatedly create and delete a few keys, to expose lost tombstones
exhume    delete a key, wait, and rewrite it with no context, the latest one or an older one; no
          deleted value may return
pile      write blindly to one key up to the sibling limit, and occasionally resolve it
chain     modify keys in sequence and read them in reverse, with strict quorums
burst     write many keys at once
many      write many keys at once, with the options that batches support; see `bursts`
bulk      read many keys at once, and write them back
borrow    write with another client's context token, occasionally a corrupt one or one for
          another key
set       add an element to a set stored as siblings, merged like `dynamo.merge.union`
extend    add such an element through `kv.modify`; see `modifying`
amend     `extend` a key that other actions overwrite
count, tag, fill
          update a CRDT counter, set or map; see `updates`
renew     keep changing a CRDT that has a TTL; see `renewals`
last      read and write in a last-write-wins bucket; see `updates`
overtake  put and delete a new key of that bucket concurrently; see `overtaking`
race, clear, clear_newest
          conditional writes and `delete_all`, see `conditions`
rewrite, cycle
          modify keys that expire, and write them again after their purge; see `expiry`
expire    write a key with a TTL, change its expiry, and read it meanwhile; see `lifetimes`
outlive   rewrite a value that may expire during the call; see `lifetimes`
fan_out, contend, flood
          compete for a new key with overlapping calls; see `contention`
row, range
          write a key of an ordered group, and read a range of it; see `groups`
guard, discard, revise
          calls that never degrade; see `undegraded`
invalidate, empty
          delete a key or a CRDT through `kv.delete`; see `deleting`
follow, logout
          delete and touch a key between and during other calls; see `sequences`
increment, session
          edit a cache integer or a web session; see `edits`
cache, evict
          store a large value that expires or is deleted; see `caching`
repeat    put the same value twice, as a retry does; see `repeats`
retry     put again after a timeout, beside an equal value of another process; see `repeats`
quit      exit the application with operations in flight, and restart it
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from dynamo.client.calls import operations
from dynamo.client.calls.call_context import ReadArgs, WriteArgs
from dynamo.client.causality.context import AUTO, Auto, Context
from dynamo.client.errors import DynamoError
from dynamo.client.merge import union
from dynamo.core.base.groups import in_all_buckets, split
from dynamo.core.base.large_messages import LARGE_BYTES
from dynamo.core.cluster import ring
from dynamo.sim.admin.inspector import inspector_of
from dynamo.sim.checkers import lww
from dynamo.sim.checkers.availability import has_tiny_tables
from dynamo.sim.checkers.history import INFO, OK
from dynamo.sim.clients.basic_calls import any_ttl_ms, any_value, get, put
from dynamo.sim.clients.bursts import BURST_BUCKETS, any_burst
from dynamo.sim.clients.caching import cache, evict
from dynamo.sim.clients.call_contexts import elements
from dynamo.sim.clients.calls import ObservedCall, Steps
from dynamo.sim.clients.conditions import NEWEST_BUCKET, clear, clear_newest, race
from dynamo.sim.clients.contention import contend, fan_out, flood
from dynamo.sim.clients.deleting import empty, invalidate
from dynamo.sim.clients.edits import increment, session
from dynamo.sim.clients.expiry import TTL_BUCKET, WITH_DEFAULT_TTL, cycle, rewrite
from dynamo.sim.clients.groups import read_range, write_row
from dynamo.sim.clients.lifetimes import EXPIRING_BUCKETS, expire, rewrite_after_stall
from dynamo.sim.clients.modifying import add_by_modify, modify_or_resolve
from dynamo.sim.clients.overtaking import overtake
from dynamo.sim.clients.renewals import renew
from dynamo.sim.clients.repeats import repeat, retry
from dynamo.sim.clients.scans import scan
from dynamo.sim.clients.scripts import script
from dynamo.sim.clients.sequences import follow, logout
from dynamo.sim.clients.stampedes import stampede
from dynamo.sim.clients.undegraded import discard, guard, revise
from dynamo.sim.clients.updates import count, fill, last, tag
from dynamo.sim.clients.workload import KnownState, Lane, Levels, PutResult, SimClient, strict

BUCKET = b"sim"
SET_PREFIX = ring.full_key(BUCKET, b"set")
SHARED_CONTEXTS_MAX = 32
DELETED_KEYS = 24  # keys that are deleted, left alone, and written again
MERGES_MAX = 4
OVERLAP_MS_MAX = 30
REREAD_KEYS = 8
BULK_KEYS = 24
THINK_MS_MAX = 300  # between a read and its write
# How long all clients write the same key. Only its last writes are checked at rest.
HOT_KEY_MS = 300
CONCURRENT_PUTS = 6
PUT_REQUESTS_MAX = 3  # of a plain put in a ring without faults

Action = Callable[[SimClient], Lane]


def full(name: str) -> bytes:
    return ring.full_key(BUCKET, name.encode())


def shared(client: SimClient) -> bytes:
    """Return a key that other clients also use, or a sole writer's private key."""
    profile, rng = client.profile, client.rng
    if profile.loner:
        return full(f"own-{client.name}")
    if profile.hot and rng.random() < profile.hot:
        return full("k0")
    return full(f"k{rng.randrange(profile.keys)}")


def read(client: SimClient) -> Lane:
    key = shared(client)
    known = yield from get(client, key)
    if known is not None and not client.profile.loner and client.rng.random() < 0.2:
        share_context(client, key)


def _basis(client: SimClient, known: KnownState) -> KnownState | Auto:
    """Return the context for a put after a read, which applications usually leave to the client."""
    return known if client.rng.random() < 0.2 else AUTO


def modify(client: SimClient) -> Lane:
    key, rng = shared(client), client.rng
    kept = client.kept(key)
    if kept and rng.random() < client.profile.stale:
        client.world.mark("stale context used")
        basis: KnownState | Auto = rng.choice(kept)
    elif known := (yield from get(client, key)):
        basis = _basis(client, known)
        if rng.random() < 0.2:
            yield rng.randrange(max(1, min(THINK_MS_MAX, client.until_ms - client.world.now_ms)))
    else:
        return
    result = yield from put(client, key, basis)
    if result.status == INFO and not client.profile.loner and rng.random() < 0.5:
        client.world.mark("written again under another id")
        yield from put(client, key, basis)


def blind(client: SimClient) -> Lane:
    yield from put(client, shared(client), None)


def _overwrite(
    client: SimClient, key: bytes, delete: bool = False, is_queued: bool = True
) -> Steps[PutResult]:
    call = ObservedCall.new(client, is_separate=client.profile.forgetful)
    call.is_queued = is_queued
    return (yield from put(client, key, AUTO, delete=delete, call=call))


def auto(client: SimClient) -> Lane:
    steps = _overwrite(client, shared(client), client.rng.random() < 0.1)
    yield from client.process.as_request(steps) if client.rng.random() < 0.7 else steps


def overwrite_hot_key(client: SimClient) -> Lane:
    result = yield from _overwrite(client, full(f"storm{client.world.now_ms // HOT_KEY_MS}"))
    write, siblings = result.write, result.known.payloads if result.known else []
    if len(siblings) == 1 and len(write.payload or b"") > LARGE_BYTES:
        siblings = []  # the value that has replaced it overtook its chunks
    is_contended = result.status != OK or siblings or write.requests > PUT_REQUESTS_MAX
    if is_contended and client.world.faultless and _are_ordered(client):
        text = f"{write} took {write.requests} requests and left {len(siblings)} siblings"
        client.oracle.accuse("I23", write.key, text)


def _are_ordered(client: SimClient) -> bool:
    """Whether all overwrites go to one coordinator, and none abandons its reservation."""
    profiles = [x.profile for x in client.world.clients.values() if isinstance(x, SimClient)]
    return not has_tiny_tables(client.world.config) and not any(
        x.wandering or x.pinned or x.via or x.hasty or x.weights.get("quit")
        for x in profiles
        if x.weights.get("storm")
    )


def overwrite_concurrently(client: SimClient) -> Lane:
    key = full(f"crowd{client.world.now_ms // HOT_KEY_MS}")

    def overwrite() -> Lane:
        yield from _overwrite(client, key, is_queued=False)

    for _ in range(CONCURRENT_PUTS - 1):
        client.fork(overwrite(), client.rng.randrange(3))
    yield from overwrite()


def save(client: SimClient) -> Lane:
    key = shared(client)
    if (yield from get(client, key)) is None:
        return
    for _ in range(client.rng.randrange(2, 6)):
        yield from put(client, key, AUTO)
    client.world.mark("saved again and again")


def overlap(client: SimClient) -> Lane:
    key = shared(client)

    def refresh() -> Lane:
        call = ObservedCall.new(client)
        call.delay_ms = client.rng.randrange(OVERLAP_MS_MAX)
        yield from get(client, key, call=call)

    if (yield from get(client, key)) is None:
        return
    for _ in range(3):
        if client.world.now_ms >= client.until_ms:
            return
        client.fork(refresh(), 0)
        yield from put(client, key, AUTO)
        yield client.rng.randrange(OVERLAP_MS_MAX)


def reread(client: SimClient) -> Lane:
    key = full(f"reread{client.rng.randrange(REREAD_KEYS)}")
    yield from put(client, key, AUTO, [], call=ObservedCall.new(client, Levels(w=1)))
    call = ObservedCall.new(client, Levels(r=1))
    call.pin = client.profile.via or client.any_node()
    yield from get(client, key, call=call)


def change(client: SimClient) -> Lane:
    return modify_or_resolve(client, shared(client))


def remove(client: SimClient) -> Lane:
    key = shared(client)
    if known := (yield from get(client, key)):
        yield from put(client, key, _basis(client, known), delete=True)


def write_once(client: SimClient) -> Lane:
    yield from put(client, full(f"cold-{client.name}-{client.rng.randrange(1 << 30)}"), None)


def churn(client: SimClient) -> Lane:
    key = full(f"churn{client.rng.randrange(2)}")
    known = yield from get(client, key)
    for delete in (False, True, False) if client.rng.random() < 0.5 else (True,):
        if known is None:
            return
        known = (yield from put(client, key, _basis(client, known), delete=delete)).known
        if delete:
            client.world.mark("deleted")


def rewrite_deleted(client: SimClient) -> Lane:
    key = full(f"grave{client.rng.randrange(DELETED_KEYS)}")
    known = yield from get(client, key)
    if known is None:
        return
    if known.payloads:
        yield from put(client, key, known, delete=True)
        client.world.mark("deleted")
    quiet_ms = client.world.config.quiet_ms
    yield 1 + client.rng.randrange(8 * quiet_ms)
    if client.world.now_ms >= client.until_ms:
        return
    way = client.rng.randrange(4)
    if way == 0:
        yield from client.process.as_request(_overwrite(client, key))
    else:
        yield from put(client, key, (None, client.rng.choice(client.kept(key)), AUTO)[way - 1])


def add_sibling(client: SimClient) -> Lane:
    key = full("pile")
    if client.rng.random() >= 0.05:
        yield from put(client, key, None)
    elif (yield from get(client, key)):
        yield from put(client, key, AUTO)


def chain(client: SimClient) -> Lane:
    levels = client.spanning(strict(client.world.config, client.copies))
    names = [full(f"chain{i}") for i in range(client.rng.randrange(2, 4))]
    for key in names:
        if (yield from get(client, key, levels)) is None:
            return
        yield from put(client, key, AUTO, call=ObservedCall.new(client, levels))
    for key in reversed(names):
        yield from get(client, key, levels)
    client.world.mark("chain of keys completed")


def _put_many(client: SimClient, keys: list[bytes], context: Auto | None) -> Lane:
    call = ObservedCall.new(client)
    call.is_automatic = context is AUTO
    items: dict[Any, Any] = {key: any_value(client) for key in keys}
    options = WriteArgs(ttl=any_ttl_ms(client, call) / 1000 or None)
    with suppress(DynamoError):
        yield from call.run(operations.put_many(call.calls, items, context, options))


def burst(client: SimClient) -> Lane:
    count = client.rng.randrange(4, 13)
    first = client.rng.randrange(200)
    yield from _put_many(client, [full(f"burst{first + i}") for i in range(count)], None)
    client.world.mark("burst of keys")


def bulk(client: SimClient) -> Lane:
    """Some keys are written without a read, and some reads overflow a small cache."""
    keys = [full(f"bulk{i}") for i in client.rng.sample(range(BULK_KEYS), 8)]
    call = ObservedCall.new(client)
    call.is_read = call.is_get = True
    if call.caller.session is None:  # a batch reports too late which reads its session rejected
        with suppress(DynamoError):
            yield from call.run(operations.get_many(call.calls, keys[2:], ReadArgs()))
    yield from _put_many(client, keys, AUTO)
    client.world.mark("batch written back")


def share_context(client: SimClient, key: bytes) -> None:
    """Publish this client's context for a key as a token for other clients."""
    kept = client.kept(key)
    board = client.world.board
    if kept and len(board) < SHARED_CONTEXTS_MAX:
        board.append((key, Context(kept[-1].context).to_token(), kept[-1].seen))


def use_shared_context(client: SimClient) -> Lane:
    board = client.world.board
    if client.rng.random() < 0.2:
        yield from use_invalid_context(client)
        return
    if not board:
        yield from read(client)
        return
    key, token, seen = board.pop(client.rng.randrange(len(board)))
    known = KnownState(bytes(Context.from_token(token)), seen, [])
    client.note_context(key, known.context, seen)
    client.world.mark("context of another client used")
    yield from put(client, key, known, delete=client.rng.random() < 0.1)


def use_invalid_context(client: SimClient) -> Lane:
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
    result = yield from put(client, key, KnownState(context, 0, []))
    if result.status == OK:
        client.oracle.accuse("D4", key, f"{result.write} was acknowledged with a forged context")


def add(client: SimClient) -> Lane:
    """Read a set and write it with one more element. Merge it again while others write."""
    key, call = full(f"set{client.rng.randrange(2)}"), ObservedCall.new(client)
    call.calls.merge = union if client.profile.merges else None
    known = yield from get(client, key, call=call)
    for _ in range(MERGES_MAX):
        if known is None:
            return
        merged = union([elements(payload) for payload in known.payloads]) if known.payloads else []
        known = (yield from put(client, key, known, merged)).known
        if known is None or not known.payloads:
            return
        client.world.mark("set merged again")


def extend(client: SimClient) -> Lane:
    yield from add_by_modify(client, full(f"set{client.rng.randrange(2)}"))


def scan_(client: SimClient) -> Lane:
    client.world.mark("scan begun")
    kind = client.rng.random()
    prefix = b"" if kind < 0.3 else full(client.rng.choice(("k", "c", "set")))
    if kind > 0.85:
        prefix = in_all_buckets(split(prefix).key)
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
        f"{stem}'{int(run_number or 1) + 1}", client.profile, world, client.rng, client.until_ms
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
    "cold": write_once,
    "churn": churn,
    "exhume": rewrite_deleted,
    "pile": add_sibling,
    "chain": chain,
    "burst": burst,
    "many": any_burst,
    "borrow": use_shared_context,
    "set": add,
    "scan": scan_,
    "inspect": inspect,
    "quit": quit_,
    "count": count,
    "tag": tag,
    "fill": fill,
    "renew": renew,
    "last": last,
    "save": save,
    "change": change,
    "overlap": overlap,
    "reread": reread,
    "bulk": bulk,
    "script": script,
    "extend": extend,
    "repeat": repeat,
    "race": race,
    "clear": clear,
    "clear_newest": clear_newest,
    "rewrite": rewrite,
    "cycle": cycle,
    "expire": expire,
    "overtake": overtake,
    "row": write_row,
    "range": read_range,
    "storm": overwrite_hot_key,
    "crowd": overwrite_concurrently,
    "stampede": stampede,
    "invalidate": invalidate,
    "empty": empty,
    "follow": follow,
    "logout": logout,
    "revise": revise,
    "amend": lambda client: add_by_modify(client, shared(client)),
    "guard": lambda client: guard(client, shared(client)),
    "discard": discard,
    "increment": increment,
    "session": session,
    "cache": cache,
    "evict": evict,
    "outlive": rewrite_after_stall,
    "retry": retry,
    "fan_out": fan_out,
    "contend": contend,
    "flood": flood,
}
# The buckets whose properties an action needs.
BUCKETS = {
    "last": {lww.BUCKET: lww.LAST_WRITE_WINS},
    "discard": {lww.BUCKET: lww.LAST_WRITE_WINS},
    "cache": {lww.BUCKET: lww.LAST_WRITE_WINS},
    "clear_newest": {NEWEST_BUCKET: lww.LAST_WRITE_WINS},
    "rewrite": {TTL_BUCKET: WITH_DEFAULT_TTL},
    "expire": EXPIRING_BUCKETS,
    "many": BURST_BUCKETS,
    "overtake": {lww.BUCKET: lww.LAST_WRITE_WINS},
    "contend": {lww.BUCKET: lww.LAST_WRITE_WINS},
    "flood": {lww.BUCKET: lww.LAST_WRITE_WINS},
}


def choose(client: SimClient) -> Lane:
    """Choose a lane's next action."""
    name = client.rng.choices(client.names, cum_weights=client.limits)[0]
    client.world.mark(f"op {name}")
    return ACTIONS[name](client)
