"""Keeps attributes that 0.3.0 had on `Replica` and `Requests` available to existing programs.

The package itself uses the components directly.
"""

from __future__ import annotations

from operator import attrgetter


def delegate(owner: type, component: str, names: str) -> None:
    """Make each of the space-separated `names` on `owner` an alias of `self.<component>.<name>`."""
    for name in names.split():

        def assign(self: object, value: object, name: str = name) -> None:
            setattr(getattr(self, component), name, value)

        setattr(owner, name, property(attrgetter(f"{component}.{name}"), assign))


class Requests:
    """`Node.requests`: a view of the coordinator's components under their 0.3.0 names."""

    def __init__(self, **components: object) -> None:
        vars(self).update(components)


delegate(Requests, "operations", "pending bytes_held enter wake close run next_due_ms")
delegate(Requests, "operations", "remaining_ms turn_ms")
delegate(Requests, "replies", "outbox ahead reply fail")
delegate(Requests, "visibility", "secret keeps_newest shown told sealed")
delegate(Requests, "routing", "me table detector unheard fallbacks stale")
delegate(Requests, "replica", "stats turn")
delegate(Requests, "turn", "now_ms wall_ms step")
