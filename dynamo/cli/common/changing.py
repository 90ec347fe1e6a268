"""Send administrative changes to a node, and handle refusals and confirmation.

Successive commands use the same node: the first by name that responds, serves requests and reaches
a majority. Changes spread by gossip, so a `plan` sent to another node right after `join` might find
nothing staged. An isolated node is avoided because it considers the others down and might advise
removing them, which is irreversible.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import click

from dynamo.admin import suggest
from dynamo.admin.errors import Refused, Unfinished, Unhealthy
from dynamo.admin.survey import FIRST_ROUND_S
from dynamo.cli.common import show
from dynamo.cli.common.shared import Shell
from dynamo.client.formatting import duration_text, escaped, join_words, natural_order
from dynamo.core.base import reports

if TYPE_CHECKING:
    from dynamo.net.addresses import Address

# The time limit for planning a change to a large ring.
CHANGE_S = 10.0
# The timeout and polling interval for discovering a newly started node.
HEARD_S, LOOK_S = 5.0, 0.2

DRY_RUN = click.option("--dry-run", is_flag=True, help="Show what would be done without doing it.")
YES = click.option("--yes", is_flag=True, help="Skip the confirmation prompt.")


class Contact(NamedTuple):
    """The node that receives a change, and its view of the membership."""

    name: str
    address: Address
    view: reports.Members | None = None  # None if the node was chosen by name

    @property
    def members(self) -> dict[str, reports.Member]:
        return {member["node"]: member for member in self.view["members"]} if self.view else {}

    def knows(self, name: str) -> bool:
        """Whether the name is that of a known node, and not only of a departed member."""
        member = self.members.get(name)
        if member is None:
            return False
        return member.get("can_rejoin", False) or member["status"] not in ("left", "removed")

    @property
    def reached(self) -> int:
        """The number of members that the node considers up, including itself."""
        return sum(
            member["state"] == "up" and member["status"] in ("in", "leaving")
            for member in self.members.values()
        )

    @property
    def staged(self) -> list[reports.StagedChange]:
        return list(self.view["staged"]) if self.view else []


def contact(shell: Shell) -> Contact:
    """Choose the first serving member that reaches a majority, or else any serving member.

    Tries twice, the second time with a longer timeout.
    """
    nodes = shell.connection.nodes()
    answers: dict[str, reports.Members] = {}
    for patience in (
        min(FIRST_ROUND_S, shell.connection.query_timeout),
        shell.connection.query_timeout,
    ):
        answers = shell.connection.transport.status(nodes, reports.MEMBERS, patience)
        serving = [
            Contact(name, address, answers[name])
            for name, address in nodes.items()
            if "members" in answers.get(name, {}) and not answers[name].get("closed")
        ]
        for found in serving:
            if 2 * found.reached > len(nodes) or patience == shell.connection.query_timeout:
                return max(serving, key=lambda one: 2 * one.reached > len(nodes))
    for view in answers.values():
        if view.get("closed"):
            raise Refused(view["closed"])
    if answers:
        raise Unhealthy(
            "no node returned membership details; the nodes may be running an older version"
        )
    raise Unhealthy(
        f"{join_words(nodes)} did not respond within "
        f"{duration_text(shell.connection.query_timeout)}"
    )


def await_heard(shell: Shell, name: str) -> Contact:
    """Like `contact`, but wait until the ring has discovered the node `name`, unless it is "".

    Scripts often run `join` right after `node start &`, before the node has finished starting.
    """
    at = contact(shell)
    if not name or at.knows(name):
        return at
    shell.say(f"Waiting for the ring to discover {escaped(name)}.")
    patience = HEARD_S if shell.timeout is None else min(shell.timeout, HEARD_S)
    until = time.monotonic() + patience
    while not at.knows(name) and time.monotonic() < until:
        time.sleep(LOOK_S)
        at = contact(shell)
    return at  # if the node is still unknown, the contact reports the error


def change(
    shell: Shell, at: Contact, verb: reports.Query[reports.Reply], body: Mapping[str, Any]
) -> reports.Reply:
    """Request a change and return the reply. Raises Refused with the node's error message."""
    seconds = shell.timeout or CHANGE_S
    answer = shell.connection.transport.change(at.address, verb, body, seconds)
    if answer is None:
        error = Unfinished(
            f"{at.name} did not respond within {duration_text(seconds)}: the change may have been "
            "applied",
            hint=f"Check with {suggest.command('cluster plan')} or {suggest.command('tasks')}",
        )
        error.maybe_applied = True
        raise error
    done, told = answer
    if not done:
        raise Refused(
            str(told.get("error", "refused")), then=suggest.from_node(str(told.get("try", "")))
        )
    return cast(reports.Reply, told)


def confirm(shell: Shell, word: str, yes: bool, what: str) -> None:
    """Require the user to type `word`, unless --yes was given."""
    if yes:
        return
    if shell.json or not sys.stdin.isatty():
        raise Refused(
            f"{what}: confirmation is required, but the command is not running interactively",
            hint="Add --yes",
        )
    sys.stdout.flush()
    print(f"{what}. To continue, type {escaped(word)}: ", end="", file=sys.stderr, flush=True)
    typed = sys.stdin.readline()
    if typed.strip() != word:
        raise Refused("the confirmation did not match: nothing was changed")


# --- formatting -----------------------------------------------------------------------------------


def words(staged: reports.StagedChange) -> str:
    """Describe a staged change, such as "join n4" or "replace n2 by n6"."""
    verb, node = staged["verb"], staged["node"]
    weight = staged.get("weight") or 1
    text = f"{verb} {node}"
    if verb == "replace":
        text += f" by {staged.get('by', '?')}"
    elif verb == "reweight":
        text += f" to {weight}"
    elif verb == "join" and weight != 1:
        text += f" with weight {weight}"
    if staged.get("force"):
        text += ", abandoning its replicas"
    if staged.get("discard"):
        text += ", discarding its data"
    return text


def print_staged(shell: Shell, staged: Iterable[reports.StagedChange]) -> None:
    """Print the staged changes, one per line."""
    changes = [words(x) for x in sorted(staged, key=lambda x: natural_order(x["node"]))]
    if not changes:
        shell.print("Nothing is staged.")
    for at, text in enumerate(changes):
        shell.print(show.text(("Staged  " if not at else "        ", "bold"), text))
