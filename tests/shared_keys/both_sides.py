"""Pairs each public call, of the blocking or the asyncio client, with its call of the model."""

from dataclasses import dataclass
from operator import attrgetter
from typing import NamedTuple

import dynamo
from tests.shared_keys.model.calls import Call
from tests.shared_keys.model.key import Read

KEY = "key"

siblings_of = attrgetter("siblings")


def increment(value):
    return (max(value) + 1,)


def union(siblings):
    return tuple(sorted({number for value in siblings for number in value}))


class Sides(NamedTuple):
    real: object  # a function that makes the call
    expected: object  # the model's generator
    convert: object = lambda result: result  # to the form of the model's result


@dataclass
class BothSides:
    """The arguments of a call. `source` is an entry or a `ConflictError`, and `seen` its model."""

    kv: object
    call: Call
    source: object
    seen: Read
    value: tuple
    time_to_live: float | None

    @property
    def arguments(self):
        return self.value, self.time_to_live

    def _put(self, **options):
        return lambda: self.kv.put(KEY, self.value, ttl=self.time_to_live, **options)

    def _delete(self, **options):
        return lambda: self.kv.delete(KEY, **options)

    def get(self):
        return Sides(lambda: self.kv.get(KEY), self.call.get())

    def read(self):
        return Sides(lambda: self.kv.read(KEY), self.call.read())

    def scan(self):
        return Sides(lambda: _values(self.kv.scan()), self.call.scan())

    def contains(self):
        return Sides(lambda: KEY in self.kv, self.call.contains())

    def ttl(self):
        return Sides(lambda: self.kv.ttl(KEY), self.call.ttl())

    def put(self):
        return Sides(self._put(), self.call.put(*self.arguments), siblings_of)

    def put_with_context(self):
        expected = self.call.put_with_context(self.seen, *self.arguments)
        return Sides(self._put(context=self.source.context), expected, siblings_of)

    def put_without_context(self):
        expected = self.call.put_without_context(*self.arguments)
        return Sides(self._put(context=None), expected, siblings_of)

    def put_if_match(self):
        expected = self.call.put_if_match(self.seen, *self.arguments)
        return Sides(self._put(if_match=self.source.etag), expected, siblings_of)

    def delete(self):
        return Sides(self._delete(), self.call.put(None), siblings_of)

    def delete_with_context(self):
        expected = self.call.put_with_context(self.seen, None)
        return Sides(self._delete(context=self.source.context), expected, siblings_of)

    def delete_if_match(self):
        expected = self.call.put_if_match(self.seen, None)
        return Sides(self._delete(if_match=self.source), expected, siblings_of)

    def delete_all(self):
        return Sides(self.kv.delete_all, self.call.delete_all(), lambda count: None)

    def resolve(self):
        expected = self.call.resolve(self.seen, *self.arguments)
        resolve = self.source.resolve
        return Sides(lambda: resolve(self.value, ttl=self.time_to_live), expected, siblings_of)

    def add(self):
        return Sides(lambda: self.kv.add(KEY, *self.arguments), self.call.add(*self.arguments))

    def touch(self):
        ttl = self.time_to_live
        return Sides(lambda: self.kv.touch(KEY, ttl), self.call.touch(ttl))

    def modify(self):
        ttl = self.time_to_live if self.value[0] % 4 == 0 else None  # most calls keep the expiry
        expected = self.call.modify(increment, self.value, ttl)
        return Sides(lambda: self.kv.modify(KEY, increment, self.value, ttl=ttl), expected)

    def modify_by_adding(self):
        def add(value):
            return union([value, self.value])

        expected = self.call.modify(add, self.value, is_kept_by_merge=self.call.merge is union)
        return Sides(lambda: self.kv.modify(KEY, add, self.value), expected)

    def modify_existing(self):
        ttl = self.time_to_live if self.value[0] % 2 == 0 else None
        expected = self.call.modify_existing(increment, ttl)
        return Sides(lambda: self.kv.modify(KEY, increment, must_exist=True, ttl=ttl), expected)

    def pop(self):
        return Sides(lambda: self.kv.pop(KEY, None), self.call.pop())

    def setdefault(self):
        return Sides(lambda: self.kv.setdefault(KEY, self.value), self.call.setdefault(self.value))

    def get_many(self):
        return Sides(
            lambda: _only_result(self.kv.get_many([KEY], raise_on_error=False)), self.call.get()
        )

    def put_many(self):
        def put_many():
            return _only_result(
                self.kv.put_many({KEY: self.value}, ttl=self.time_to_live, raise_on_error=False)
            )

        return Sides(put_many, self.call.put(*self.arguments), siblings_of)

    def delete_many(self):
        expected = self.call.put(None)
        return Sides(
            lambda: _only_result(self.kv.delete_many([KEY], raise_on_error=False)),
            expected,
            siblings_of,
        )

    def add_element(self):
        handle, element = self.kv.set(KEY, ttl=self.time_to_live), self.value[0] % 3
        return Sides(lambda: handle.add(element), self.call.add_element(element, self.time_to_live))

    def discard(self):
        handle, element = self.kv.set(KEY, ttl=self.time_to_live), self.value[0] % 3
        return Sides(lambda: handle.discard(element), self.call.discard(element, self.time_to_live))

    def delete_set(self):
        return Sides(self._delete(), self.call.delete(), siblings_of)


def _only_result(results):
    """Return the result of a batch of one key, or raise its error."""

    async def awaited():
        return _only_result(await results)

    if not isinstance(results, dynamo.Results):
        return awaited()
    if results.failed:
        raise results.failed[KEY]
    return results.found.get(KEY)


def _values(scan):
    async def awaited():
        return [entry.value async for entry in scan]

    return awaited() if hasattr(scan, "__anext__") else [entry.value for entry in scan]
