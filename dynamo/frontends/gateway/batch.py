"""Many gets, puts and deletes in one request. All are validated before any is sent."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Annotated, Literal

import msgspec
from msgspec import UNSET, UnsetType
from starlette.responses import Response

from dynamo.client.api.aio import AsyncBucket
from dynamo.client.calls.results import Entry
from dynamo.client.deadlines import deadline
from dynamo.client.errors import DynamoError
from dynamo.core.base.sort_keys import SortKey
from dynamo.frontends.asgi.responses import HttpError, json_response
from dynamo.frontends.gateway import limits, schemas, values
from dynamo.frontends.gateway.call import Call
from dynamo.frontends.gateway.conditions import NONE, Conditions
from dynamo.frontends.gateway.errors import http_error
from dynamo.frontends.gateway.keys import Write, parse_context
from dynamo.frontends.gateway.offload import convert
from dynamo.frontends.gateway.pacing import Pacer
from dynamo.frontends.gateway.schemas import Outcome

Step = Write | SortKey  # a key alone is a get

IN_FLIGHT = 64


class _OperationOutline(msgspec.Struct, gc=False):
    op: Literal["get", "put", "delete"]


class _BatchOutline(msgspec.Struct):
    operations: Annotated[
        list[_OperationOutline], msgspec.Meta(max_length=limits.BATCH_OPERATIONS_MAX)
    ]


async def post(call: Call) -> Response:
    batch = await call.json(schemas.Batch, outline=_BatchOutline)
    steps = await _steps(call.view, batch.operations)
    run = _BatchRun(call, steps)
    with deadline(limits.WORK_S_MAX):
        await run.execute()
    results = [run.outcomes[index] for index in range(len(steps))]
    call.degraded = any(outcome.degraded is True for outcome in results)
    failures = [outcome.status for outcome in results if outcome.error is not UNSET]
    call.failed_status = max(failures, default=0)
    return json_response(schemas.Outcomes(results=results, failed=len(failures)))


async def _steps(view: AsyncBucket[bytes], operations: list[schemas.Operation]) -> list[Step]:
    steps: dict[bytes, Step] = {}
    for index, operation in enumerate(operations):
        try:
            key = _key(operation.key)
            if (full := view._calls.full_key(key)) in steps:
                raise ValueError(f"the key {key!r:.60} appears twice")
            sized = [x for x in (operation.value, operation.stored) if x is not UNSET]
            steps[full] = await convert(sized, partial(_step, key, operation))
        except (HttpError, DynamoError, ValueError) as error:
            message = f"operations[{index}]: {error}; nothing was done"
            raise HttpError(400, message, error="InvalidBody") from None
    return [*steps.values()]


def _key(key: str | int | schemas.SpecialKey) -> SortKey:
    if not isinstance(key, schemas.SpecialKey):
        return key
    given = [form for form in (key.b64, key.datetime) if form is not UNSET]
    if len(given) != 1:
        raise ValueError("a key object needs either b64 or datetime")
    return given[0]


def _step(key: SortKey, operation: schemas.Operation) -> Step:
    payload, context = values.from_fields(operation), _given(operation.context)
    required = Conditions.parse(_given(operation.if_match), _given(operation.if_none_match))
    ttl = _given(operation.ttl)
    if operation.op == "put":
        if payload is None:
            raise ValueError("a put needs one of value, text, b64 and stored")
    elif payload is not None or ttl is not None or required.none_match:
        raise ValueError(f"a {operation.op} cannot have a value, ttl or if_none_match")
    if operation.op != "get":
        return Write(key, payload, parse_context(context), required, ttl)
    if context is not None or required != NONE:
        raise ValueError("a get cannot have a context or if_match")
    return key


def _given[T](field: T | UnsetType) -> T | None:
    return None if field is UNSET else field


def _size(key: SortKey) -> int:
    return len(key) if isinstance(key, str | bytes) else 0


class _BatchRun:
    """Executes steps in concurrent lanes, and limits the size of the values that it returns."""

    def __init__(self, call: Call, steps: list[Step]) -> None:
        self.outcomes: dict[int, Outcome] = {}
        writes = sum(isinstance(step, Write) for step in steps)
        self._pacer = Pacer(call.view, reads=writes < len(steps), writes=writes > 0)
        self._call = call
        self._view = call.view
        self._remaining = enumerate(steps)
        self._lanes = min(len(steps), IN_FLIGHT)
        self._bytes = 0

    async def execute(self) -> None:
        await asyncio.gather(*(self._lane() for _ in range(self._lanes)))
        self._pacer.finish()

    async def _lane(self) -> None:
        for index, step in self._remaining:
            try:
                outcome = await (self._write(step) if isinstance(step, Write) else self._get(step))
            except (DynamoError, HttpError) as raised:
                error = raised if isinstance(raised, HttpError) else http_error(raised)
                outcome = msgspec.convert({"status": error.status, **error.body}, Outcome)
            self.outcomes[index] = outcome

    async def _write(self, write: Write) -> Outcome:
        size = _size(write.key) + len(write.payload or b"")
        written = await self._pacer.run(partial(write.apply, self._view), size)
        degraded = written.degraded or UNSET
        if written.context is None:
            return Outcome(status=204, siblings=len(written.siblings), degraded=degraded)
        context, etag = written.context.to_token(), f'"{written.etag}"'
        return Outcome(status=204, context=context, etag=etag, degraded=degraded)

    async def _get(self, key: SortKey) -> Outcome:
        self._check_size()
        entry = await self._pacer.run(partial(self._read, key), _size(key))
        self._check_size()
        size = sum(map(len, entry.siblings))
        self._call.hold(size)
        self._bytes += size
        status = 409 if entry.conflict else 200 if entry.exists else 404
        described = await convert(entry.siblings, partial(values.entry_json, entry))
        return Outcome(status=status, entry=described, degraded=entry.degraded or UNSET)

    async def _read(self, key: SortKey) -> Entry[bytes]:
        self._check_size()  # again, because it may have waited
        entry = await self._view.read(key)
        self._pacer.record_values(sum(map(len, entry.siblings)))
        return entry

    def _check_size(self) -> None:
        if self._bytes >= limits.RESPONSE_BYTES_MAX:
            message = (
                f"the response already has {limits.RESPONSE_BYTES_MAX:,} bytes of values: "
                "read this key in another request"
            )
            raise HttpError(413, message, error="ResponseTooLarge")
