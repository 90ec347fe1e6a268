"""`dynamo secret`: replace the ring's secret in phases (see `server/security/secret_rotation`).

The nodes determine the state of a rotation. The operator's secret file is one copy of many, so it
must agree with them before anything changes. It is then written before any node, so that a command
that was interrupted continues when it is repeated.
"""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path

import click

from dynamo.admin import suggest
from dynamo.admin.access_keys import list_access_keys, require_key
from dynamo.admin.changes import ContactNode, send_change
from dynamo.admin.errors import Refused, Unfinished
from dynamo.admin.progress import wait_until
from dynamo.admin.survey import collect_survey, query_responding
from dynamo.admin.transport import ACCEPTED, MISMATCH
from dynamo.cli.common import show
from dynamo.cli.common.changing import confirm
from dynamo.cli.common.shared import Shell, command, group
from dynamo.client.formatting import join_words
from dynamo.core.base import reports
from dynamo.net.key_files import read_client_key
from dynamo.server.config import identity_of
from dynamo.server.security import keyring

SWITCH_S, POLL_S = 30.0, 0.1
RECONNECT_S = 1.5  # for clients to return to a node, before the next one drains
OLD, INSTALLED, IN_USE, CURRENT = PHASES = "old", "installed", "in use", "current"
DOWN, UNKNOWN, WRONG_FILE = "not responding", "another secret", "wrong file"
GET_CURRENT_FILE = (
    "Replace it with the current secret file: the copy of whoever ran the last step, a node's "
    "cluster.secret, or the one in a new backup"
)

SECRET = click.argument("file", type=click.Path(path_type=Path), metavar="SECRET")
KEYS = click.argument("clients", nargs=-1, type=click.Path(path_type=Path), metavar="[KEY]...")
FORCE = click.option("--force", is_flag=True, help="Continue without the nodes that are down.")
FILES_ONLY = click.option(
    "--files-only",
    is_flag=True,
    help="Update SECRET and the key files, but no node. If the nodes' secret file is read-only, "
    "replace it with SECRET, then repeat the command without this option.",
)


class _Rotation:
    """The operator's secret file, and the state of each member."""

    def __init__(self, shell: Shell, file: Path, clients: tuple[Path, ...] = ()) -> None:
        self._shell, self._file, self._connection = shell, file, shell.connection
        own_key = require_key(shell.connection)
        self.secret = keyring.read_ring_file(file)
        own = Path(shell.connection.options().key).expanduser()
        self._clients = [*{path.resolve(): path for path in (own, *clients)}.values()]
        for path in self._clients:
            read_client_key(path)
        self._choose_server_keys(own_key.servers)
        survey = collect_survey(shell.connection)
        self.ring = survey.ring
        self._states = query_responding(shell.connection, survey, reports.SECRET)
        if not self._states:
            raise shell.connection.unreachable(shell.connection.seeds())
        silent = {name: x for name, x in self.ring.nodes.items() if name not in self._states}
        outcomes = self._connection.transport.handshakes(silent, self._connection.first_timeout)
        self._mismatched = [name for name, outcome in outcomes.items() if outcome == MISMATCH]
        # The second server keys that belong to a replaced secret, rather than to a new one.
        states = self._states.values()
        pending = {key for x in states if x["has_next"] for key in x["server_keys"][1:]}
        self._previous = {key for x in states for key in x["server_keys"][1:]} - pending
        self.replaces_pending = False

    def _choose_server_keys(self, of_key_file: list[str]) -> None:
        """Connect with those of the secret file, unless the key file's reach more nodes."""
        connection, of_secret = self._connection, keyring.server_keys(self.secret.keys())
        seeds = connection.seeds()

        def outcomes(servers: list[str]) -> list[str]:
            connection.server_keys = servers
            return [*connection.transport.handshakes(seeds, connection.query_timeout / 2).values()]

        with_secret = outcomes(of_secret)
        if MISMATCH not in with_secret:
            return
        if outcomes(of_key_file).count(ACCEPTED) > with_secret.count(ACCEPTED):
            return
        connection.server_keys = of_secret
        if with_secret == [MISMATCH] * len(with_secret):
            raise Refused(
                f"the handshake failed, because {self._file} lacks the secret of the nodes: it is "
                "outdated, or belongs to another ring",
                hint=GET_CURRENT_FILE,
                code="wrong_state",
            )

    def phase(self, name: str) -> str:
        """Return a member's phase, relative to the secret file."""
        if name not in self._states:
            return UNKNOWN if name in self._mismatched else DOWN
        secret, (first, *others) = self.secret, self._states[name]["server_keys"]
        used, *unused = keyring.server_keys(secret.keys())
        old, new = (used, unused[0]) if secret.next else ("".join(unused), used)
        if first == old and others == [new]:
            return INSTALLED
        if first == new and (others == [old] or (others and not old and self._is_previous(others))):
            return IN_USE
        if first == new and not others:
            return CURRENT
        if self.replaces_pending and first == used:
            return OLD
        return OLD if first == old and self._is_previous(others) else UNKNOWN

    def _is_previous(self, keys: list[str]) -> bool:
        return self._previous.issuperset(keys)

    def _members_in(self, *phases: str) -> list[str]:
        return [name for name in self.ring.nodes if self.phase(name) in phases]

    def check_file(self, at_most: str = CURRENT) -> None:
        """Raise Refused unless the file has the secrets of the nodes, and none is beyond a phase.

        A few nodes that fail the handshake have missed a rotation, and count as down.
        """
        unknown = self._members_in(UNKNOWN)
        if {*unknown} & {*self._states} or len(unknown) >= len(self._states):
            raise Refused(
                f"{self._file} lacks the secret of {join_words(unknown)}: it is outdated, or from "
                "another rotation",
                hint=self._remedy(unknown),
                code="wrong_state",
            )
        is_rotating = self.secret.next or self.secret.previous
        if is_rotating and (ahead := self._members_in(*PHASES[PHASES.index(at_most) + 1 :])):
            raise Refused(
                f"{self._file} is outdated: the rotation has gone further on {join_words(ahead)}",
                hint=GET_CURRENT_FILE,
                code="wrong_state",
            )

    def _remedy(self, unknown: list[str]) -> str:
        """Say how to make the file and the `unknown` members agree."""
        used = keyring.server_keys(self.secret.keys())[0]
        agreeing = {name for name, x in self._states.items() if x["server_keys"][0] == used}
        if not self.secret.previous and agreeing == {*self._states, *unknown}:
            return (
                f"{GET_CURRENT_FILE}. To discard the installed secret instead, run `install` with "
                "--replace-pending, and deploy all key files again"
            )
        if agreeing.isdisjoint(unknown) and len(unknown) < len(agreeing):
            return f"Copy it to {join_words(unknown)}, which missed a rotation, and restart there"
        return GET_CURRENT_FILE

    def check(self, force: bool, at_least: str, remedy: str) -> None:
        """Raise Refused unless every member has reached a phase, which `remedy` brings about."""
        if (unknown := self._members_in(UNKNOWN)) and not force:
            raise Refused(
                f"{self._file} lacks the secret of {join_words(unknown)}",
                hint=f"{self._remedy(unknown)}. Or add --force",
                code="node_down",
            )
        if (down := self._members_in(DOWN)) and not force:
            raise Refused(
                f"{join_words(down)} would miss the rotation, and could then not connect",
                hint="Start or remove such nodes. Or add --force, and copy the secret file to them "
                "before they start",
                code="node_down",
            )
        if behind := self._members_in(*PHASES[: PHASES.index(at_least)]):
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
        self._check_clients()

    def _check_clients(self) -> None:
        """Raise Refused if a key file is of another ring. Files before 0.7.0 do not name it."""
        ring, servers = self.secret.id, {*keyring.server_keys(self.secret.keys()), *self._previous}
        keys = {path: read_client_key(path) for path in self._clients[1:]}
        unsure = {
            path: x for path, x in keys.items() if x.ring != ring and not servers & {*x.servers}
        }
        listed = list_access_keys(self._connection) if unsure else []
        publics = {public for key in listed for public in key["publics"]}
        for path, key in unsure.items():
            if key.pair.public not in publics:
                raise Refused(
                    f"the access key in {path} belongs to another ring, or was revoked",
                    then=suggest.command("keys list"),
                )

    def command(self, verb: str) -> str:
        return suggest.command(f"secret {verb}", self._file)

    def is_finished(self) -> bool:
        """Return whether all members that respond have only the newest secret."""
        return not self._members_in(OLD, INSTALLED, IN_USE)

    def where(self) -> str:
        """Return the words that limit a result to the members that respond, if others do not."""
        return f" on {join_words([*self._states])}" if self._members_in(DOWN, UNKNOWN) else ""

    def distribute(self, secret: keyring.RingSecret, phase: str) -> None:
        """Write the secret file and the key files, and bring each node to `phase`."""
        before = self.secret
        self._warn_of_lost_context_key()
        self._verify(phase)  # a confirmation may have taken long
        keyring.outdated_client_keys(self._clients, secret)
        self._write(secret)
        names = sorted(self._states, key=lambda name: self.phase(name) != OLD)
        if phase == INSTALLED and not self._members_in(INSTALLED):
            self._begin(names[0], before)
        keyring.update_client_keys(self._clients, secret)
        for name in names:
            self._advance(name, phase)
        self._verify(phase)
        if behind := self._members_in(*PHASES[: PHASES.index(phase)]):
            text = f"{join_words(behind)} went back to an earlier phase"
            raise Unfinished(text, hint="Run this command again")
        self._write(secret)

    def write_files(self, secret: keyring.RingSecret, phase: str, verb: str) -> None:
        """Write the files of `phase`, for an operator who copies them to the nodes."""
        self._warn_of_lost_context_key()
        self._verify(phase)
        keyring.outdated_client_keys(self._clients, secret)
        self._write(secret)
        keyring.update_client_keys(self._clients, secret)
        text = f"No node has changed. Replace each node's secret file with {self._file}."
        self.print(text, self.command(verb))

    def _warn_of_lost_context_key(self) -> None:
        """A secret file from before 0.7.0 has no context key, although the nodes may have one."""
        if not self.secret.context_key and any(x["has_context_key"] for x in self._states.values()):
            self._shell.warn(
                f"This rotation invalidates contexts and etags, because {self._file} was written "
                "by a release before 0.7.0."
            )

    def _verify(self, at_most: str) -> None:
        """Read the nodes and the file again, because another command may have changed them."""
        for name in self._states:
            self._await(name)
        self.check_file(at_most)
        if keyring.read_ring_file(self._file) != self.secret:
            raise Refused(
                f"another command has changed {self._file}",
                then=self.command("status"),
                code="wrong_state",
            )

    def _write(self, secret: keyring.RingSecret) -> None:
        """Update the operator's file."""
        self.secret = secret
        self._connection.server_keys = keyring.server_keys(secret.keys())
        secret.update(self._file)

    def _begin(self, name: str, before: keyring.RingSecret) -> None:
        """Send a new secret to the first node. If another one got there first, restore the file."""
        try:
            self._advance(name, INSTALLED)
        except Refused:
            self._await(name)
            if self.phase(name) == UNKNOWN and keyring.read_ring_file(self._file) == self.secret:
                self._write(before)
                self.check_file()
            raise

    def _await(self, name: str, phase: str = OLD) -> None:
        """Read a node's state again, until it is not in a phase before `phase`."""
        connection, node = self._connection, {name: self.ring.nodes[name]}

        def has_reached() -> bool:
            states = connection.transport.status(node, reports.SECRET, connection.query_timeout)
            self._states |= states
            return bool(states) and self.phase(name) not in PHASES[: PHASES.index(phase)]

        if not wait_until(has_reached, self._shell.timeout or SWITCH_S, POLL_S):
            raise Unfinished(f"{name} has not confirmed the change", hint="Run this command again")

    def _advance(self, name: str, phase: str) -> None:
        """Send the file to a node, unless it has that file already."""
        self._await(name)  # another command may have changed it
        self.check_file(phase)
        state = self._states[name]
        differs = state["has_context_key"] != bool(self.secret.context_key)
        if self.phase(name) != phase or differs or state["has_wrong_file"]:
            self._send(name, phase)
            self._shell.notify(f"{name}: {phase}")

    def _send(self, name: str, phase: str) -> None:
        connection, address = self._connection, self.ring.nodes[name]
        sealed = self.secret.seal(self._states[name]["public"])
        body = {"sealed": sealed, "replace_pending": self.replaces_pending}
        # The response is lost if the node binds its ports first. Its state shows the outcome.
        with suppress(Unfinished):
            send_change(connection, ContactNode(name, address), reports.SET_SECRET, body)
        self._await(name, phase)
        self.check_file(phase)
        time.sleep(RECONNECT_S if phase == IN_USE else 0)

    def print(self, text: str = "", then: str = "") -> None:
        """Print the phase of each member, and the key files if a command has updated them."""
        wrong = [name for name, state in self._states.items() if state["has_wrong_file"]]
        phases = {name: self.phase(name) for name in self.ring.nodes}
        phases |= {name: WRONG_FILE for name in wrong if phases[name] != UNKNOWN}
        clients = [*map(str, self._clients)] if text else []
        if wrong:
            self._shell.warn(
                f"A restart would fail with the secret file on {join_words(wrong)}: see "
                f"`{suggest.command('doctor')}`."
            )
        if not text and (unknown := self._members_in(UNKNOWN)):
            lacks = f"{self._file} lacks the secret of {join_words(unknown)}"
            self._shell.warn(f"{lacks}. {self._remedy(unknown)}.", at_end=True)
        if not self._shell.json:
            if not text:
                self._shell.print(show.table(("NODE", "SECRET"), list(phases.items())))
                return
            text += f" Updated {join_words(clients)}."
            if down := self._members_in(DOWN, UNKNOWN):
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
    It refuses a copy that is outdated, and is safe to repeat, for example after an interruption.
    """


@command(examples="dynamo secret install ring/cluster.secret shop.key")
@SECRET
@KEYS
@FORCE
@click.option(
    "--replace-pending",
    is_flag=True,
    help="Discard an installed secret that SECRET lacks. Key files that were updated for it must "
    "be updated again before `use`.",
)
@FILES_ONLY
def install(
    shell: Shell,
    file: Path,
    clients: tuple[Path, ...],
    force: bool,
    replace_pending: bool = False,
    files_only: bool = False,
) -> None:
    """Create a new secret, and make every node accept it.

    Afterwards, deploy the updated key files. Running clients reread them.
    """
    rotation = _Rotation(shell, file, clients)
    held = rotation.secret
    rotation.replaces_pending = replace_pending and not held.previous
    rotation.check_file(IN_USE if held.previous else INSTALLED)
    if held.previous:
        then = rotation.command("retire")
        raise Refused("the last rotation is unfinished", then=then, code="wrong_state")
    rotation.check(force, OLD, "install")
    if not held.next:
        held = held.with_next(identity_of(rotation.ring.cluster, held).tag)
    if files_only:
        rotation.write_files(held, INSTALLED, "install")
        return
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
@FILES_ONLY
def use(
    shell: Shell,
    file: Path,
    clients: tuple[Path, ...],
    force: bool,
    yes: bool,
    files_only: bool = False,
) -> None:
    """Switch the nodes to the new secret, one at a time.

    Clients need a key file that `install` has updated. Others cannot connect.
    """
    rotation = _Rotation(shell, file, clients)
    held = rotation.secret
    rotation.check_file(IN_USE)
    if not held.next and not held.previous:
        then = rotation.command("install")
        raise Refused(f"{file} has no new secret", then=then, code="wrong_state")
    rotation.check(force, INSTALLED if held.next else OLD, "install")
    if held.next:
        effect = "This locks out every client whose key file has not been updated"
        confirm(shell, rotation.ring.cluster, yes, effect)
        held = held.with_next_in_use()
    if files_only:
        rotation.write_files(held, IN_USE, "use")
        return
    rotation.distribute(held, IN_USE)
    rotation.print("The new secret is in use.", rotation.command("retire"))


@command(examples="dynamo secret retire ring/cluster.secret shop.key")
@SECRET
@KEYS
@FORCE
@FILES_ONLY
def retire(
    shell: Shell, file: Path, clients: tuple[Path, ...], force: bool, files_only: bool = False
) -> None:
    """Make every node reject the old secret.

    Deploy the updated key files: until then, clients still trust a server that has the old secret.
    """
    rotation = _Rotation(shell, file, clients)
    rotation.check_file(INSTALLED if rotation.secret.next else CURRENT)
    if rotation.secret.next:
        then = rotation.command("use")
        raise Refused("the new secret is not in use yet", then=then, code="wrong_state")
    rotation.check(force, IN_USE, "use")
    if files_only:
        rotation.write_files(rotation.secret._replace(previous=""), CURRENT, "retire")
        return
    is_over = rotation.is_finished() and not rotation.secret.previous
    rotation.distribute(rotation.secret._replace(previous=""), CURRENT)
    outcome = "No rotation is in progress" if is_over else "The old secret is retired"
    rotation.print(f"{outcome}{rotation.where()}. Deploy updated key files to all clients.")


@command(examples="dynamo secret status ring/cluster.secret")
@SECRET
def status(shell: Shell, file: Path) -> None:
    """Show the phase of each node: old, installed, in use, or current once the rotation is over."""
    _Rotation(shell, file).print()


for verb in (install, use, retire, status):
    secret.add_command(verb)
