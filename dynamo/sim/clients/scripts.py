"""One writer that overwrites a key several times, as a server and short-lived scripts in turn.

A script is a new client, which knows nothing of the ring, its slow nodes or the key's context. Each
put begins after the previous one has returned, so the key must keep one value (I35). That holds
while no put is resent, and some replica that stored a put has also stored the previous one.
"""

from __future__ import annotations

from dataclasses import replace

from dynamo.client.causality.context import AUTO
from dynamo.core.base import messages as m
from dynamo.core.cluster import ring
from dynamo.sim.checkers.exemptions import Exemption
from dynamo.sim.clients.basic_calls import put
from dynamo.sim.clients.calls import ObservedCall
from dynamo.sim.clients.workload import Lane, SimClient

PUTS = 4
POLL_MS = 2


def script(client: SimClient) -> Lane:
    """Overwrite a new key until a put fails or may have left a sibling."""
    key, calls = ring.full_key(b"scripts", client.new_uid().encode()), list[ObservedCall]()

    def overwrite(writer: SimClient) -> Lane:
        call = ObservedCall.new(writer)
        call.calls.merge = None
        yield from put(writer, key, AUTO, [], call=call)
        calls.append(call)

    for number in range(PUTS):
        if client.rng.random() < 0.3:
            yield from overwrite(client)
        else:
            _new_client(client).begin(client.world.now_ms + 1, overwrite)
        while len(calls) <= number:
            yield POLL_MS
        call = calls[-1]
        if call.returned is None or any(write.attempts > 1 for write in call.writes):
            return
        if number and not _check_replaced(client, key, calls[-2], call):
            return
        if client.world.now_ms >= client.until_ms:
            return


def _new_client(parent: SimClient) -> SimClient:
    """Start a client that runs one action. Some use `via=`, as behind a load balancer."""
    via = parent.any_node() if parent.rng.random() < 0.5 else parent.profile.via
    profile = replace(
        parent.profile, acts=1, lanes=1, pace_ms=0, via=via, pinned="", wandering=False
    )
    parent.world.mark("put by a new client")
    name = parent.new_uid().replace(".", "+")
    return SimClient(name, profile, parent.world, parent.rng, parent.world.now_ms + 2)


def _check_replaced(client: SimClient, key: bytes, last: ObservedCall, call: ObservedCall) -> bool:
    """Return whether a put has replaced the previous one, and report it if it had to."""
    world, previous, final = client.world, last.result_of(key), call.result_of(key)
    if previous.write.bit & final.write.past and not call.returned.siblings:
        return True
    partition = ring.partition_of(key, world.config.partitions)
    is_stable = world.table.ownerships[partition].ver == ring.FIRST_VER and world.oracle.loss_ms < 0
    common = _replicas(last) & _replicas(call) & set(world.table.owners(partition))
    is_unsure = previous.write.bit & world.oracle.of(key).perhaps
    is_shown = any(previous.write.uid in value for value in call.returned.siblings)
    is_known = is_shown and previous.write.payload in _first_siblings(call)
    if is_known or (common and is_stable and not is_unsure):
        text = f"{final.write} has returned, but did not replace its writer's {previous.write}"
        world.oracle.accuse("I35", key, text, unless=Exemption.CLONE.when(world.clones.names))
    return False


def _first_siblings(call: ObservedCall) -> list[bytes]:
    """The payloads in a put's first acknowledgement. One that appears later may be concurrent."""
    response = next(op.response for op in call.ops if isinstance(op.response, m.PutOk))
    return [value[m.VALUE_PAYLOAD] for value in response.values]


def _replicas(call: ObservedCall) -> set[str]:
    return set(call.returned.acked_by) - set(call.returned.stand_ins)
