"""The actions of the Python clients.

They are coroutines, so that the blocking client and the asyncio client can share them. With the
blocking client, they never suspend.
"""

from collections.abc import Callable
from contextlib import suppress
from inspect import isawaitable
from typing import Any

import dynamo
from dynamo.merge import newest, union
from tests.shared_keys.callers import Caller, Round, as_texts
from tests.shared_keys.history import Scope


def scope_of_plain_put(written: dynamo.Written) -> Scope:
    return Scope.CURRENT if written.siblings else Scope.ALL


class PythonCaller(Caller):
    def __init__(self, process: str, number: int, round_: Round, client: Any) -> None:
        super().__init__(process, number, round_)
        self.kv = client.bucket(round_.bucket)
        self.with_newest = client.bucket(round_.bucket, merge=newest).with_options(write_back=True)
        self.with_union = client.bucket(round_.bucket, merge=union)

    async def call(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        self.begin()
        result = method(*arguments, **options)
        return await result if isawaitable(result) else result

    # --- Reads ------------------------------------------------------------------------------------

    async def read(self, key: str) -> dynamo.Entry:
        entry = await self.call(self.kv.read, key)
        self.record(key, returned=as_texts(entry.siblings))
        return entry

    async def get(self, key: str) -> tuple[str, ...]:
        try:
            values = as_texts([await self.call(self.kv.get, key)])
        except dynamo.ConflictError as conflict:
            values = as_texts(conflict.siblings)
        self.record(key, returned=values)
        return values

    # --- Writes without a read --------------------------------------------------------------------

    async def put(self, key: str) -> None:
        value = self.new_value()
        written = await self.call(self.kv.put, key, value)
        self.record(key, scope=scope_of_plain_put(written), stored=value)

    async def delete(self, key: str) -> None:
        await self.call(self.kv.delete, key)
        self.record(key, scope=Scope.ALL)

    async def put_sibling(self, key: str) -> None:
        value = self.new_value()
        await self.call(self.kv.put, key, value, context=None)
        self.record(key, scope=Scope.READ, stored=value)

    # --- Writes after a read ----------------------------------------------------------------------

    async def get_then_put(self, key: str) -> None:
        values, value = await self.get(key), self.new_value()
        await self.call(self.kv.put, key, value)
        self.record(key, scope=Scope.READ, stored=value, replaced=values)

    async def get_then_put_twice(self, key: str) -> None:
        await self.get_then_put(key)
        first, value = self.calls[-1], self.new_value()
        await self.call(self.kv.put, key, value)
        self.record(key, scope=Scope.READ, stored=value, replaced=(*first.replaced, first.stored))

    async def get_then_delete(self, key: str) -> None:
        values = await self.get(key)
        with suppress(dynamo.ConflictError):  # it has still removed what was read
            await self.call(self.kv.delete, key)
        self.record(key, scope=Scope.READ, replaced=values)

    async def put_with_context(self, key: str) -> None:
        entry, value = await self.read(key), self.new_value()
        await self.call(self.kv.put, key, value, context=entry.context)
        self.record(key, scope=Scope.READ, stored=value, replaced=as_texts(entry.siblings))

    async def resolve(self, key: str) -> None:
        try:
            await self.call(self.kv.get, key)
        except dynamo.ConflictError as conflict:
            value = self.new_value()
            await self.call(conflict.resolve, value)
            self.record(key, scope=Scope.READ, stored=value, replaced=as_texts(conflict.siblings))

    # --- Conditional writes -----------------------------------------------------------------------

    async def add(self, key: str) -> None:
        value = self.new_value()
        if await self.call(self.kv.add, key, value):
            self.record(key, scope=Scope.IF_UNCHANGED, stored=value)
        else:
            self.record(key, is_rejected=True)

    async def put_if_match(self, key: str) -> None:
        entry, value = await self.read(key), self.new_value()
        try:
            await self.call(self.kv.put, key, value, if_match=entry.etag)
        except dynamo.PreconditionFailed:
            self.record(key, is_rejected=True)
        else:
            values = as_texts(entry.siblings)
            self.record(key, scope=Scope.IF_UNCHANGED, stored=value, replaced=values)

    async def modify(self, key: str) -> None:
        value, arguments = self.new_value(), []

        def change(current: str | None) -> str:
            arguments.append(current)
            return value

        try:
            await self.call(self.kv.modify, key, change)
        except dynamo.ConflictError as conflict:
            self.record(key, returned=as_texts(conflict.siblings))
        else:
            values = as_texts(arguments[-1:])
            self.record(key, scope=Scope.IF_UNCHANGED, stored=value, replaced=values)

    async def pop(self, key: str) -> None:
        try:
            values = as_texts([await self.call(self.kv.pop, key)])
        except dynamo.KeyMissing:
            self.record(key, returned=())
        except dynamo.ConflictError as conflict:
            self.record(key, returned=as_texts(conflict.siblings))
        else:
            self.record(key, scope=Scope.IF_UNCHANGED, replaced=values)

    async def setdefault(self, key: str) -> None:
        value = self.new_value()
        try:
            values = as_texts([await self.call(self.kv.setdefault, key, value)])
        except dynamo.ConflictError as conflict:
            if conflict.maybe_applied:  # another write arrived while this one was replicated
                self.record(key, scope=Scope.IF_UNCHANGED, stored=value)
                return
            values = as_texts(conflict.siblings)
        if values == (value,):
            self.record(key, scope=Scope.IF_UNCHANGED, stored=value)
        else:
            self.record(key, returned=values)

    # --- Bulk calls, which use all keys of the round ----------------------------------------------

    async def put_many(self, _: str) -> None:
        items = {key: self.new_value() for key in self.round.keys}
        results = await self.call(self.kv.put_many, items)
        results.check()
        for key, value in items.items():
            self.record(key, scope=scope_of_plain_put(results.found[key]), stored=value)

    async def delete_many(self, _: str) -> None:
        (await self.call(self.kv.delete_many, self.round.keys)).check()
        for key in self.round.keys:
            self.record(key, scope=Scope.ALL)

    async def get_many_then_put_many(self, _: str) -> None:
        results = await self.call(self.kv.get_many, self.round.keys, raise_on_error=False)
        values = {key: as_texts([results.found.get(key)]) for key in self.round.keys}
        for key, error in results.failed.items():
            if not isinstance(error, dynamo.ConflictError):
                raise error
            values[key] = as_texts(error.siblings)
        for key in self.round.keys:
            self.record(key, returned=values[key])
        items = {key: self.new_value() for key in self.round.keys}
        (await self.call(self.kv.put_many, items)).check()
        for key, value in items.items():
            self.record(key, scope=Scope.READ, stored=value, replaced=values[key])

    # --- With merge=newest ------------------------------------------------------------------------

    async def get_newest(self, key: str) -> None:
        values = as_texts([await self.call(self.with_newest.get, key)])
        self.record(key, returned=values, hides_siblings=bool(values))

    async def put_with_newest(self, key: str) -> None:
        value = self.new_value()
        await self.call(self.with_newest.put, key, value)
        self.record(key, scope=Scope.CURRENT, stored=value)

    # --- Lists and sets. Adding an element replaces no other --------------------------------------

    async def get_list(self, key: str) -> list[str]:
        elements = await self.call(self.with_union.get, key, [])
        self.record(key, returned=tuple(elements))
        return elements

    async def append(self, key: str) -> None:
        await self._append(self.kv, key)

    async def append_with_union(self, key: str) -> None:
        await self._append(self.with_union, key)

    async def _append(self, bucket: Any, key: str) -> None:
        element = self.new_value()
        await self.call(bucket.modify, key, lambda elements: [*elements, element], [])
        self.record(key, scope=Scope.IF_UNCHANGED, stored=element)

    async def get_then_put_list(self, key: str) -> None:
        elements, element = await self.get_list(key), self.new_value()
        await self.call(self.with_union.put, key, [*elements, element])
        self.record(key, scope=Scope.READ, stored=element)

    async def get_set(self, key: str) -> None:
        self.record(key, returned=tuple(await self.call(self.kv.get, key, ())))

    async def add_element(self, key: str) -> str:
        element = self.new_value()
        await self.call(self.kv.set(key).add, element)
        self.record(key, scope=Scope.READ, stored=element)
        return element

    async def add_then_discard_element(self, key: str) -> None:
        element = await self.add_element(key)
        await self.call(self.kv.set(key).discard, element)
        self.record(key, scope=Scope.READ, replaced=(element,))

    # --- Counts -----------------------------------------------------------------------------------

    async def get_count(self, key: str) -> None:
        self.record(key, total=int(await self.call(self.kv.get, key, 0)))

    async def increment_counter(self, key: str) -> None:
        await self.call(self.kv.counter(key).increment)
        self.record(key, is_increment=True)

    async def increment_number(self, key: str) -> None:
        total = await self.call(self.kv.modify, key, lambda number: int(number) + 1, 0)
        self.record(key, is_increment=True, total=total)
