"""Tools for testing applications, including their merge functions and retry logic.

    FakeClient       a fast in-memory `dynamo.Client` that can inject conflicts, timeouts and errors
    FakeAsyncClient  the asyncio version of FakeClient
    Ring             `dynamo.sim.Ring`: real node code in virtual time, with seeded faults
    seeds            the seeds to run, or only the one selected to reproduce a failure
    check_merge      checks that a merge function is idempotent, commutative and associative

Pytest discovers the fixtures in `dynamo.testing.plugin` automatically. Names are imported lazily,
so unrelated tests are not slowed down.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from dynamo.sim.harness.ring import Ring
    from dynamo.sim.harness.seeding import seeds
    from dynamo.testing.fake import Call, FakeAsyncBucket, FakeAsyncClient, FakeBucket, FakeClient
    from dynamo.testing.laws import check_merge

__all__ = [
    "Call",
    "FakeAsyncBucket",
    "FakeAsyncClient",
    "FakeBucket",
    "FakeClient",
    "Ring",
    "check_merge",
    "seeds",
]

_HOMES = {
    "Call": "dynamo.testing.fake",
    "FakeAsyncBucket": "dynamo.testing.fake",
    "FakeAsyncClient": "dynamo.testing.fake",
    "FakeBucket": "dynamo.testing.fake",
    "FakeClient": "dynamo.testing.fake",
    "Ring": "dynamo.sim.harness.ring",
    "check_merge": "dynamo.testing.laws",
    "seeds": "dynamo.sim.harness.seeding",
}


if not TYPE_CHECKING:  # type checkers must report unknown names

    def __getattr__(name: str) -> Any:
        if name not in _HOMES:
            raise AttributeError(f"module 'dynamo.testing' has no attribute {name!r}")
        attribute = getattr(import_module(_HOMES[name]), name)
        globals()[name] = attribute
        return attribute


def __dir__() -> list[str]:
    return sorted(__all__)
