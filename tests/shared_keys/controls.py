"""Deliberately wrong actions. Each records a correct call but makes another, as a bug would."""

from contextlib import suppress

import dynamo
from tests.shared_keys.history import Scope
from tests.shared_keys.python_callers import PythonCaller


class CallerWithControls(PythonCaller):
    async def put_with_later_context(self, key: str) -> None:
        values, value = await self.get(key), self.new_value()
        later = await self.call(self.kv.read, key)
        await self.call(self.kv.put, key, value, context=later.context)
        self.record(key, scope=Scope.READ, stored=value, replaced=values)

    async def put_ignoring_context(self, key: str) -> None:
        values, value = await self.get(key), self.new_value()
        await self.call(self.kv.put, key, value, context=None)
        self.record(key, scope=Scope.READ, stored=value, replaced=values)

    async def put_ignoring_if_match(self, key: str) -> None:
        values, value = await self.get(key), self.new_value()
        await self.call(self.kv.put, key, value)
        self.record(key, scope=Scope.IF_UNCHANGED, stored=value, replaced=values)

    async def write_back_unconditionally(self, key: str) -> None:
        for value in (await self.get(key))[:1]:
            await self.call(self.kv.put, key, value, context=None)

    async def undo_delete(self, key: str) -> None:
        values = await self.get(key)
        with suppress(dynamo.ConflictError):  # another caller has written since the read
            await self.delete(key)
        for value in values:
            await self.call(self.kv.put, key, value)

    async def add_despite_rejection(self, key: str) -> None:
        await self.call(self.kv.put, key, self.new_value())
        self.record(key, is_rejected=True)

    async def append_twice(self, key: str) -> None:
        await self.append(key)
        element = self.calls[-1].stored
        await self.call(self.kv.modify, key, lambda elements: [*elements, element])

    async def increment_unconditionally(self, key: str) -> None:
        number = await self.call(self.kv.get, key, 0)
        await self.call(self.kv.put, key, int(number) + 1)
        self.record(key, is_increment=True)
