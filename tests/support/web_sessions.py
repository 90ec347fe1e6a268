"""A web request with a session, without a framework."""

import json
from typing import Any

from dynamo.integrations.sessions import SessionDict, WebSession

ADA = {"user": "ada"}


class Request(SessionDict):
    """A request that has loaded its session."""

    def __init__(self, kv: Any, key: str | None = None, lifetime: float = 100) -> None:
        self.stored = WebSession(kv.bucket("sessions"), key, json, lambda _: lifetime)
        super().__init__(self.stored.run(self.stored.load()))

    def save(self, **fields: Any) -> str:
        self.update(fields)
        self.cookie = self.stored.run(self.stored.commit(self))
        return self.stored.key

    def logout(self) -> None:
        self.clear()
        self.save()

    def rotate(self) -> str:
        self.regenerate()
        return self.save()
