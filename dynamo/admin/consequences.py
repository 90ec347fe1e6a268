"""How an operation states a harmful consequence, before it changes anything.

    lasting harm that no caller can have intended    raise unsafe(reason, instead)
    a risk to a quorum or to the last copy of data   connection.accept_risk(Risk(effect, way_back))

The caller decides what happens to a risk. The command line asks at a terminal, and otherwise warns.
The admin API logs a warning. A check must not need a response from a node that is down.
"""

from __future__ import annotations

from typing import NamedTuple

from dynamo.admin.errors import Refused
from dynamo.client.errors import ConfigurationError


class Risk(NamedTuple):
    """What an operation may break, and a sentence on how to recover. Neither has a full stop."""

    effect: str
    way_back: str

    def __str__(self) -> str:
        return f"{self.effect}. {self.way_back}"


def log_risk(risk: Risk) -> None:
    """Let the operation continue. Unless logging is configured, the warning goes to stderr."""
    import logging

    logging.getLogger("dynamo.admin").warning("%s", risk)


def unsafe(reason: str, instead: str) -> Refused:
    """Return the refusal of an operation that would do lasting harm."""
    return Refused(reason, hint=instead, code="unsafe")


def empty_argument(name: str) -> ConfigurationError:
    """Return the error for an empty argument, whose default would select more, or another ring."""
    return ConfigurationError(
        f"{name} is empty, so nothing was changed",
        hint="Check for an unset variable. To use the default, omit it",
    )
