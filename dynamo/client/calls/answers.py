"""What flows take from an operation that has ended."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from dynamo.client.protocol.op import Op
from dynamo.core.base import messages as m
from dynamo.core.base.messages import Malformed
from dynamo.core.values import convergent, packed


def answered(op: Op) -> Any:
    """The answer of an operation that has ended, of a kind in `ANSWERS`, or its error, raised."""
    if op.error is not None:
        raise op.error
    answer = op.answer
    assert answer is not None, "flows are resumed when their operation has ended"
    if isinstance(answer, m.WithValues) and len(answer.values) > 1:
        return replace(answer, values=joined(answer.values))
    return answer


def left_ms(values: list[Any]) -> int:
    """The time to live that these values were given, in ms; 0 if any of them stays."""
    if any(len(value) < 3 for value in values):
        return 0
    return int(max((value[2] - value[0] for value in values), default=0))  # by nodes' clocks alone


def joined(values: list[Any]) -> list[Any]:
    """What a node shows of a key, newest first, with convergent values of one type made one."""
    kinds: dict[int, list[Any]] = {}
    plain = [value for value in values if value[1][:1] != b"\x05"]
    if len(values) - len(plain) < 2:
        return values
    try:
        for value in values:
            if value[1][:1] == convergent.CONVERGENT:
                state = packed.decode(value[1])
                kinds.setdefault(state.kind, []).append((value[0], state))
        merged = [
            [found[0][0], packed.encode(packed.merge(state for _, state in found))]
            for found in kinds.values()
        ]
    except Malformed:
        return values  # decoding them reports the error
    return sorted([*merged, *plain], key=lambda value: -value[0])
