"""`dynamo secret`: replace the ring's secret in phases (see `server/secret_rotation`).

The operator's secret file records the current phase, and is written before any node changes. A
command that was interrupted therefore continues when it is repeated.
"""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path

import click

from dynamo.admin import suggest
from dynamo.admin.access_keys import require_key
from dynamo.admin.changes import ContactNode, send_change
from dynamo.admin.errors import Refused, Unfinished
from dynamo.admin.progress import wait_until
from dynamo.admin.survey import collect_survey, query_responding
from dynamo.cli.common import show
from dynamo.cli.common.changing import confirm
from dynamo.cli.common.shared import Shell, command, group
from dynamo.client.formatting import join_words
from dynamo.core.base import reports
from dynamo.net.key_files import read_client_key
from dynamo.server import keyring
from dynamo.server.config import identity_of

SWITCH_S, POLL_S = 30.0, 0.1
RECONNECT_S = 1.5  # for clients to return to a node, before the next one drains
OLD, INSTALLED, IN_USE, CURRENT = PHASES = "old", "installed", "in use", "current"
DOWN, UNKNOWN = "not responding", "another secret"

SECRET = click.argument("file", type=click.Path(path_type=Path), metavar="SECRET")
KEYS = click.argument("clients", nargs=-1, type=click.Path(path_type=Path), metavar="[KEY]...")
FORCE = click.option("--force", is_flag=True, help="Continue without the nodes that are down.")


class _Rotation:
    """The operator's secret file, and the state of each member."""

    def __init__(self, shell: Shell, file: Path, clients: tuple[Path, ...] = ()) -> None:
        self._shell, self._file = shell, file
        require_key(shell.connection)
        self.secret = keyring.read_ring_file(file)
        own = Path(shell.connection.options().key).expanduser()
        self._clients = [*{path.resolve(): path for path in (own, *clients)}.values()]
        for path in self._clients:
            read_client_key(path)
        survey = collect_survey(shell.connection)
        self.ring = survey.ring
        self._states = query_responding(shell.connection, survey, reports.SECRET)
        if old := [name for name, state in self._states.items() if not state]:
            raise Refused(f"first upgrade {join_words(old)} to 0.6.0 or later", code="old_version")

    def phase(self, name: str) -> str:
        """Return a member's phase, relative to the secret file."""
        if name not in self._states:
            return DOWN
        secret, keys = self.secret, self._states[name]["server_keys"]
        first, *others = keyring.server_keys(secret.keys())
        old, new = (first, others[0]) if secret.next else ("".join(others), first)
        if keys[0] == new:
            return IN_USE if keys[1:] else CURRENT
        return UNKNOWN if keys[0] != old else INSTALLED if new in keys else OLD

    def check(self, force: bool, at_least: str, remedy: str) -> None:
        """Raise Refused unless every member has reached a phase, which `remedy` brings about."""
        phases = {name: self.phase(name) for name in self.ring.nodes}
        if unknown := [name for name, phase in phases.items() if phase == UNKNOWN]:
            raise Refused(
                f"{self._file} lacks the secret of {join_words(unknown)}",
                hint="Use the file of the last rotation, or a copy from a node",
                code="wrong_state",
            )
        if (down := [name for name, phase in phases.items() if phase == DOWN]) and not force:
            raise Refused(
                f"{join_words(down)} would miss the rotation, and could then not connect",
                hint="Start or remove such nodes. Or add --force, and copy the secret file to them "
                "before they start",
                code="node_down",
            )
        if behind := [x for x, at in phases.items() if at in PHASES[: PHASES.index(at_least)]]:
            raise Refused(
                f"the previous phase has not reached {join_words(behind)}",
                then=self.command(remedy),
                code="wrong_state",
            )
        # A process that poses as a node can forge its own report, but not those of the others.
        for name, state in self._states.items():
            if not all(
                state["public"] in x["members"].get(name, ()) for x in self._states.values()
            ):
                raise Refused(
                    f"{name} cannot receive a secret: its access key was revoked or rotated",
                    hint="Restart it with its newest key, or remove it from the ring",
                    then=suggest.command("keys list"),
                    code="unsafe",
                )

    def command(self, verb: str) -> str:
        return suggest.command(f"secret {verb}", self._file)

    def distribute(self, secret: keyring.RingSecret, phase: str) -> None:
        """Write the secret file and the key files, and then bring each node to `phase`."""
        if old := [name for name, x in self._states.items() if not x.get("keeps_context_key")]:
            secret = secret._replace(context_key="")  # they would omit it from their files
            self._shell.notify(
                f"This rotation invalidates contexts and etags, because 0.7.0 or later is not "
                f"running on {join_words(old)}."
            )
        secret.update(self._file)
        self.secret = secret
        keyring.update_client_keys(self._clients, secret)
        for name in sorted(self._states, key=lambda name: self.phase(name) != OLD):
            if self.phase(name) in PHASES[: PHASES.index(phase)]:
                self._send(name, phase)
                self._shell.notify(f"{name}: {phase}")

    def _send(self, name: str, phase: str) -> None:
        connection, address = self._shell.connection, self.ring.nodes[name]
        sealed = self.secret.seal(self._states[name]["public"])
        contact = ContactNode(name, address)
        # The response is lost if the node binds its ports first. Its state shows the outcome.
        with suppress(Unfinished):
            send_change(connection, contact, reports.SET_SECRET, {"sealed": sealed})

        def has_applied() -> bool:
            wait_s = connection.first_timeout
            self._states |= connection.transport.status({name: address}, reports.SECRET, wait_s)
            return self.phase(name) == phase

        if not wait_until(has_applied, self._shell.timeout or SWITCH_S, POLL_S):
            raise Unfinished(f"{name} has not confirmed the change", hint="Run this command again")
        time.sleep(RECONNECT_S if phase == IN_USE else 0)

    def print(self, text: str = "", then: str = "") -> None:
        """Print the phase of each member, and the key files if a command has updated them."""
        phases = {name: self.phase(name) for name in self.ring.nodes}
        clients = [*map(str, self._clients)] if text else []
        if not self._shell.json:
            if not text:
                self._shell.print(show.table(("NODE", "SECRET"), list(phases.items())))
                return
            text += f" Updated {join_words(clients)}."
            if down := [name for name, phase in phases.items() if phase == DOWN]:
                text += f" Copy {self._file} to {join_words(down)} before the next start."
        self._shell.print_result({"nodes": phases, "clients": clients}, text, then)


@group(
    examples="""
    dynamo secret install ring/cluster.secret shop.key    then deploy shop.key
    dynamo secret use ring/cluster.secret
    dynamo secret retire ring/cluster.secret shop.key     then deploy shop.key again
    """
)
def secret() -> None:
    """Replace the ring's secret while the ring serves requests.

    Requires a ring with authentication. SECRET is your copy of the ring's secret file. Each command
    updates that file, the nodes' copies, your own key file and the client key files given as KEY.
    It is safe to repeat, for example after an interruption, or to update further key files.
    """


@command(examples="dynamo secret install ring/cluster.secret shop.key")
@SECRET
@KEYS
@FORCE
def install(shell: Shell, file: Path, clients: tuple[Path, ...], force: bool) -> None:
    """Create a new secret, and make every node accept it.

    Afterwards, deploy the updated key files. Running clients reread them.
    """
    rotation = _Rotation(shell, file, clients)
    held = rotation.secret
    if held.previous:
        then = rotation.command("retire")
        raise Refused("the last rotation is unfinished", then=then, code="wrong_state")
    rotation.check(force, OLD, "install")
    if not held.next:
        held = held.with_next(identity_of(rotation.ring.cluster, held).tag)
    rotation.distribute(held, INSTALLED)
    rotation.print(
        "The new secret is installed. Deploy updated key files to all clients.",
        rotation.command("use"),
    )


@command(examples="dynamo secret use ring/cluster.secret")
@SECRET
@KEYS
@FORCE
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
def use(shell: Shell, file: Path, clients: tuple[Path, ...], force: bool, yes: bool) -> None:
    """Switch the nodes to the new secret, one at a time.

    Clients need a key file that `install` has updated. Others cannot connect.
    """
    rotation = _Rotation(shell, file, clients)
    held = rotation.secret
    if not held.next and not held.previous:
        then = rotation.command("install")
        raise Refused(f"{file} has no new secret", then=then, code="wrong_state")
    rotation.check(force, INSTALLED if held.next else OLD, "install")
    if held.next:
        effect = "This locks out every client whose key file has not been updated"
        confirm(shell, rotation.ring.cluster, yes, effect)
        held = held.with_next_in_use()
    rotation.distribute(held, IN_USE)
    rotation.print("The new secret is in use.", rotation.command("retire"))


@command(examples="dynamo secret retire ring/cluster.secret shop.key")
@SECRET
@KEYS
@FORCE
def retire(shell: Shell, file: Path, clients: tuple[Path, ...], force: bool) -> None:
    """Make every node reject the old secret.

    Deploy the updated key files: until then, clients still trust a server that has the old secret.
    """
    rotation = _Rotation(shell, file, clients)
    if rotation.secret.next:
        then = rotation.command("use")
        raise Refused("the new secret is not in use yet", then=then, code="wrong_state")
    rotation.check(force, IN_USE, "use")
    rotation.distribute(rotation.secret._replace(previous=""), CURRENT)
    rotation.print("The old secret is retired. Deploy updated key files to all clients.")


@command(examples="dynamo secret status ring/cluster.secret")
@SECRET
def status(shell: Shell, file: Path) -> None:
    """Show the phase of each node: old, installed, in use, or current once the rotation is over."""
    _Rotation(shell, file).print()


for verb in (install, use, retire, status):
    secret.add_command(verb)
