"""How an operation states a harmful consequence, before it changes anything.

    lasting harm that no caller can have intended   raise unsafe(reason, instead)
    a risk of destroying or mixing data             connection.accept_risk(Risk(..., ..., flag))
    any other risk, such as one to a quorum         connection.accept_risk(Risk(effect, way_back))

A risk with a flag is refused unless the caller passes that flag, or confirms the risk at a
terminal. Any other risk is a warning, and a question at a terminal. A check must not need a
response from a node that is down.
"""

from __future__ import annotations

from typing import NamedTuple

from dynamo.admin.errors import Refused
from dynamo.client.errors import ConfigurationError

# The flags that accept a risk, as named in Python. On the command line, they have hyphens.
FULL_DISK = "allow_full_disk"
MIXED_BACKUPS = "allow_mixed_backups"
OTHER_BUCKETS = "allow_other_buckets"
OTHER_RING = "allow_other_ring"
OVERWRITE = "allow_overwrite"
REIMPORT = "allow_reimport"


class Risk(NamedTuple):
    """What an operation may break, and a sentence on how to recover. Neither has a full stop."""

    effect: str
    way_back: str
    flag: str = ""  # if it is set, the operation is refused without this flag

    def __str__(self) -> str:
        return f"{self.effect}. {self.way_back}"

    def refusal(self, consent: str) -> Refused:
        """Return the error for a caller that lacks the flag. `consent` says how to pass it."""
        hint = f"To accept this risk, {consent}"
        return Refused(str(self), hint=hint, code="needs_confirmation")


def refuse_or_log(risk: Risk) -> None:
    """Handle a risk in the Python API. Unless logging is configured, a warning goes to stderr."""
    import logging

    if risk.flag:
        raise risk.refusal(f"pass {risk.flag}=True")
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
