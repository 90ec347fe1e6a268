"""`Launch`: how a node's process was started, and therefore how to start and stop it.

A node detects this (see `server/startup/launch_detection`) and sends it to its peers, and
`admin/node_advice` turns it into advice. It holds names, never commands, because it may come from
another machine.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from dynamo.core.base.reports import LAUNCH_CHARS_MAX

# What runs the process. PROGRAM is one that holds its stdin, such as `dynamo.local`.
SYSTEMD, KUBERNETES, CONTAINER = "systemd", "kubernetes", "container"
PROGRAM, MANUAL = "program", "manual"


class Launch(msgspec.Struct, frozen=True, omit_defaults=True):
    """How a node runs. `manager` is "" if that is unknown."""

    manager: str = ""
    unit: str = ""  # with MANUAL, the unit that is installed for the node, if any
    user: str = ""  # the owner of a user unit
    hostname: str = ""  # of the container, which in Kubernetes is the pod's name
    namespace: str = ""
    config: str = ""  # with MANUAL, the configuration file and the options of `node start`
    join: tuple[str, ...] = ()
    insecure: bool = False
    open_metrics: bool = False
    variables: tuple[str, ...] = ()  # with MANUAL, those that override the file's settings
    started_s: int = 0  # Unix time

    def encode(self) -> str:
        """Return the description to send, or "" if peers would not accept it."""
        try:
            text = msgspec.json.encode(self).decode()
        except UnicodeError:  # in a file name
            return ""
        return text if len(text) <= LAUNCH_CHARS_MAX else ""


def decode_launch(description: str | bytes) -> Launch:
    """Parse an untrusted description. An invalid one gives an unknown launch."""
    try:
        launch = msgspec.json.decode(description[:LAUNCH_CHARS_MAX], type=Launch)
    except msgspec.MsgspecError, UnicodeError, TypeError:
        return Launch()
    names = launch.unit, launch.user, launch.hostname, launch.namespace, launch.config, *launch.join
    is_plain = all(
        name.isprintable() and not name.startswith("-") for name in (*names, *launch.variables)
    )
    return launch if is_plain else Launch()


def latest_launch(descriptions: Iterable[str]) -> Launch:
    """Return the latest of the launches that several nodes remember of one node."""
    launches = [launch for launch in map(decode_launch, descriptions) if launch.manager]
    return max(launches, key=lambda x: x.started_s, default=Launch())
