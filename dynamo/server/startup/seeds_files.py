"""Reads the `.seeds` files in which releases up to 0.10.0 recorded a ring's later members.

Such a file is next to the secret file or the data directory. It lets an initial member with an
empty disk find its ring when no configured seed is running.
"""

from __future__ import annotations

from contextlib import suppress

import msgspec

from dynamo.server.config import ConfigError, Settings, parse_address


class SeedsFile(msgspec.Struct):
    """The contents of NAME.seeds."""

    ring: str  # `Settings.label`
    seeds: list[str]


def read_seeds(settings: Settings) -> list[str]:
    """Return the peer addresses in the node's files. Invalid files and other rings' are ignored."""
    seeds: list[str] = []
    for directory in (settings.secret_file.parent, settings.data_dir.parent):
        with suppress(OSError, UnicodeError, msgspec.MsgspecError, ConfigError):
            contents = (directory / f"{settings.name}.seeds").read_bytes()
            recorded = msgspec.json.decode(contents, type=SeedsFile)
            if recorded.ring == settings.label:
                seeds += [str(parse_address("a seed", seed)) for seed in recorded.seeds]
    return seeds
