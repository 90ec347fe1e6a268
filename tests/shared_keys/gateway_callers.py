"""The actions of HTTP and Redis clients. Each kind has only those that its protocol offers."""

from base64 import b64decode
from typing import Any

from tests.shared_keys.callers import Caller, Round, as_texts
from tests.shared_keys.history import Scope
from tests.support.servers.gateway import NO_BODY, Api, key_path
from tests.support.servers.http_client import Reply
from tests.support.servers.redis_client import Error, RedisClient

PRECONDITION_FAILED = 412


def siblings_of(entry: dict[str, Any]) -> tuple[str, ...]:
    return as_texts(x["value"] if "value" in x else b64decode(x["b64"]) for x in entry["siblings"])


class HttpCaller(Caller):
    def __init__(self, process: str, number: int, round_: Round, url: str) -> None:
        super().__init__(process, number, round_)
        self._api = Api(url, round_.bucket)

    def call(self, method: str, path: str, value: Any = NO_BODY, **headers: str) -> Reply:
        self.begin()
        reply = self._api.send(method, path, value, **headers)
        assert reply.status in (200, 204, PRECONDITION_FAILED), reply.body
        return reply

    def read(self, key: str) -> dict[str, Any]:
        entry = self.call("GET", f"{key_path(key)}?format=entry").json()
        self.record(key, returned=siblings_of(entry))
        return entry

    def put(self, key: str) -> None:
        value = self.new_value()
        has_siblings = "Dynamo-Siblings" in self.call("PUT", key_path(key), value.encode()).headers
        self.record(key, scope=Scope.CURRENT if has_siblings else Scope.ALL, stored=value)

    def delete(self, key: str) -> None:
        self.call("DELETE", key_path(key))
        self.record(key, scope=Scope.ALL)

    def put_with_context(self, key: str) -> None:
        entry, value = self.read(key), self.new_value()
        self.call("PUT", key_path(key), value.encode(), dynamo_context=entry["context"])
        self.record(key, scope=Scope.READ, stored=value, replaced=siblings_of(entry))

    def get_then_delete(self, key: str) -> None:
        entry = self.read(key)
        self.call("DELETE", key_path(key), dynamo_context=entry["context"])
        self.record(key, scope=Scope.READ, replaced=siblings_of(entry))

    def add(self, key: str) -> None:
        self._put_if(key, (), if_none_match="*")

    def put_if_match(self, key: str) -> None:
        entry = self.read(key)
        self._put_if(key, siblings_of(entry), if_match=entry["etag"])

    def _put_if(self, key: str, values: tuple[str, ...], **condition: str) -> None:
        value = self.new_value()
        if (
            self.call("PUT", key_path(key), value.encode(), **condition).status
            == PRECONDITION_FAILED
        ):
            self.record(key, is_rejected=True)
        else:
            self.record(key, scope=Scope.IF_UNCHANGED, stored=value, replaced=values)

    def add_element(self, key: str) -> str:
        element = self.new_value()
        self.call("POST", f"/sets/{key}", {"add": [element]})
        self.record(key, scope=Scope.READ, stored=element)
        return element

    def add_then_discard_element(self, key: str) -> None:
        element = self.add_element(key)
        self.call("POST", f"/sets/{key}", {"remove": [element]})
        self.record(key, scope=Scope.READ, replaced=(element,))

    def increment_counter(self, key: str) -> None:
        self.call("POST", f"/counters/{key}", {"increment": 1})
        self.record(key, is_increment=True)


class RedisCaller(Caller):
    def __init__(self, process: str, number: int, round_: Round, redis: RedisClient) -> None:
        super().__init__(process, number, round_)
        self._redis = redis
        self.call("SELECT", round_.database)

    def call(self, *command: str | int) -> Any:
        self.begin()
        reply = self._redis(*command)
        assert not isinstance(reply, Error), reply
        return reply

    def get(self, key: str) -> None:
        values = as_texts([self.call("GET", key)])
        self.record(key, returned=values, hides_siblings=bool(values))

    get_newest = get

    def put(self, key: str) -> None:
        value = self.new_value()
        self.call("SET", key, value)
        self.record(key, scope=Scope.ALL, stored=value)

    def put_many(self, _: str) -> None:
        items = {key: self.new_value() for key in self.round.keys}
        self.call("MSET", *(word for item in items.items() for word in item))
        for key, value in items.items():
            self.record(key, scope=Scope.ALL, stored=value)

    def delete(self, key: str) -> None:
        if self.call("DEL", key):
            self.record(key, scope=Scope.ALL)
        else:
            self.record(key, returned=())

    def add(self, key: str) -> None:
        value = self.new_value()
        if self.call("SET", key, value, "NX"):
            self.record(key, scope=Scope.IF_UNCHANGED, stored=value)
        else:
            self.record(key, is_rejected=True)

    def getset(self, key: str) -> None:
        """Only for keys without siblings, because it replaces those too. So does `getdel`."""
        value = self.new_value()
        values = as_texts([self.call("GETSET", key, value)])
        self.record(key, scope=Scope.IF_UNCHANGED, stored=value, replaced=values)

    def getdel(self, key: str) -> None:
        if values := as_texts([self.call("GETDEL", key)]):
            self.record(key, scope=Scope.IF_UNCHANGED, replaced=values)
        else:
            self.record(key, returned=())

    def increment_number(self, key: str) -> None:
        self.record(key, is_increment=True, total=self.call("INCR", key))
