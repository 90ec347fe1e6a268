"""The checks and backups that a run requests from the ring."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from dynamo.admin import suggest
from dynamo.admin.access_keys import register_key
from dynamo.admin.backup import BACKUP_S
from dynamo.admin.changes import choose_contact
from dynamo.admin.connection import AdminConnection
from dynamo.admin.consequences import Risk
from dynamo.admin.errors import Unhealthy
from dynamo.admin.health.availability import predict_availability
from dynamo.admin.health.collect import collect_basic
from dynamo.admin.health.findings import HEALTHY
from dynamo.admin.health.report import await_health
from dynamo.admin.key_changes import check_admission
from dynamo.admin.progress import ProgressCallback
from dynamo.admin.survey import Survey, describe_versions, survey_any_release
from dynamo.admin.transport import ACCEPTED, UNKNOWN_KEY, AdminTransport
from dynamo.client.errors import DynamoError
from dynamo.client.formatting import join_words, plural
from dynamo.core.base import reports
from dynamo.core.cluster.access import ANY_NODE
from dynamo.net.key_files import ClientKey, KeyPair
from dynamo.operations.backups.fetch import fetch_backups
from dynamo.operations.backups.sets import verify_backup
from dynamo.operations.backups.stored import StoredBackup
from dynamo.operations.backups.stores import find_stores
from dynamo.operations.backups.table_checks import TableChecks
from dynamo.operations.hosts.model import (
    HostError,
    Member,
    NodeFiles,
    Placement,
    RingView,
    SecretIdentity,
)
from dynamo.operations.hosts.node_files import parse_key, parse_secret
from dynamo.server.config import ConfigError, parse_address
from dynamo.server.security.keyring import PEER, server_keys
from dynamo.server.snapshots.manifest import CannotCheck
from dynamo.storage.engines import ROCKSDB, EngineMissing, has_rocksdb, require_engine

HANDSHAKE_S = 3.0


class Ring:
    """The ring of an admin connection."""

    def __init__(self, connection: AdminConnection) -> None:
        self._connection = connection

    @property
    def is_named(self) -> bool:
        """Whether the caller has selected a ring."""
        return bool(self._connection.url or os.environ.get("DYNAMO_URL"))

    def view(self) -> RingView:
        """Return the ring's identity and members. Raises DynamoError if no node responds."""
        survey, transport = survey_any_release(self._connection), self._connection.transport
        members = {}
        for name, address in survey.ring.nodes.items():
            if (status := survey.replies.get(name)) is None:
                members[name] = Member(address.host, survey.version(name))
                continue
            problem, is_final = status.get("start_problem", ""), status.get("prevents_downgrade")
            members[name] = Member(address.host, survey.version(name), problem, bool(is_final))
        ring_id = transport.key.ring if transport.key else ""
        tag = transport.pin.tag if transport.pin else b""
        return RingView(SecretIdentity(ring_id, tag), members, _fixed_settings(survey))

    def optional_view(self) -> RingView | None:
        """Return None if the ring cannot be queried."""
        with suppress(DynamoError):
            return self.view()
        return None

    def accepts_key(self, key_file: bytes, placement: Placement) -> bool | None:
        """Return whether a node's ring accepts an access key for it, or None if that is unknown."""
        if (pair := parse_key(key_file)) is None:
            return False
        verdicts = self._listings(pair, placement.files) or _handshakes(pair, placement)
        # Nodes disagree until gossip has spread a revocation.
        return verdicts.pop() if len(verdicts) == 1 else None

    def _listings(self, pair: KeyPair, files: NodeFiles) -> set[bool]:
        """Return whether each node lists a key. This needs the ring's URL and an admin key."""

        def is_listed(key: reports.AccessKey) -> bool:
            is_for_node = key["name"] == files.name or [*ANY_NODE] in key["allow"]
            return is_for_node and pair.public in key["publics"]

        with suppress(DynamoError):
            if self.is_named and self.view().identity.matches(files.ring):
                replies = self._connection.query(reports.ACCESS_KEYS).values()
                return {any(map(is_listed, reply["keys"])) for reply in replies if reply}
        return set()

    def await_health(self, wait_s: float, progress: ProgressCallback) -> None:
        """Raise Unhealthy unless the ring becomes healthy in time."""
        _, verdict = await_health(self._connection, wait_s, progress)
        if verdict.level != HEALTHY:
            reasons = "; ".join([verdict.sentence.rstrip("."), *verdict.problems])
            raise Unhealthy(
                f"the ring is not healthy: {reasons}",
                hint=f"See `{suggest.command('doctor')}`, and then run the command again",
            )

    def quorum_loss(self, names: Sequence[str]) -> str:
        """Describe the keys that would be unavailable without these members, or return ""."""
        report = predict_availability(self._connection, collect_basic(self._connection), names)
        if report.ok:
            return ""
        share = max(max(x.unreadable, x.unwritable) for x in report.buckets)
        states = {"already down": report.down, "drained": report.drained}
        absent = "".join(f" ({state}: {join_words(x)})" for state, x in states.items() if x)
        return f"without {join_words(names)}{absent}, {100 * share:.3g} % of keys are unavailable"

    def is_admitted(self, files: NodeFiles) -> bool:
        """Whether the ring has a node's access key. Raises Refused if it cannot admit the key."""
        return bool(check_admission(self._connection, [(files.name, files.public_key)]))

    def admit(self, files: NodeFiles, warn: Callable[[Risk], None]) -> bool:
        """Admit a node's access key. Return False if it was already admitted."""
        if self.is_admitted(files):
            return False
        contact, grants = choose_contact(self._connection), [["node", "", ""]]
        register_key(self._connection, contact, files.name, files.public_key, grants, warn)
        return True

    def back_up(self, directory: Path, progress: ProgressCallback) -> None:
        """Fetch a backup of all nodes. Raises Unhealthy if it is incomplete."""
        replies = {} if has_rocksdb() else self._connection.query(reports.STATUS)
        # 0.10.0, which reports no Python, cannot check a backup for this machine.
        if names := [x for x, y in replies.items() if y["engine"] == ROCKSDB and "python" not in y]:
            raise HostError(str(EngineMissing(f"the backup of {join_words(names)} needs RocksDB")))
        result = fetch_backups(self._connection, directory.absolute(), None, BACKUP_S, progress)
        if result.errors:
            reasons = "; ".join(f"{name}: {error}" for name, error in result.errors.items())
            raise Unhealthy(f"the backup in {directory} is incomplete ({reasons})")

    def describe_versions(self) -> str:
        """Return "" if the ring cannot be queried."""
        with suppress(DynamoError):
            survey = survey_any_release(self._connection)
            return f"Ring {survey.ring.cluster}: {describe_versions(survey)}."
        return ""


def _fixed_settings(survey: Survey) -> dict[str, object]:
    """Return the settings that a node must share, unless the responding nodes differ in them."""
    settings: dict[str, object] = {"name": survey.ring.cluster}
    settings["partitions"] = survey.ring.partitions
    for name in ("n", "r", "w"):
        values = {reply.get("settings", {}).get(name) for reply in survey.replies.values()} - {None}
        if len(values) == 1:
            settings[name] = values.pop()
    return settings


def _handshakes(pair: KeyPair, placement: Placement) -> set[bool]:
    """Return whether each peer in the host's file accepts a key, if its port can be reached."""
    node, addresses = placement.node, {}
    for text in node.peers:
        with suppress(ConfigError):
            addresses[text] = parse_address("a peer", text)
    secrets = map(parse_secret, (node.secret, placement.files.secret))  # either may be outdated
    used = dict.fromkeys(secret.keys()[0] for secret in secrets if secret.is_valid())
    transport = AdminTransport(ClientKey(node.name, pair, *server_keys(used, PEER)))
    outcomes = transport.handshakes(addresses, HANDSHAKE_S, of_peers=True).values()
    return {outcome == ACCEPTED for outcome in outcomes if outcome in (ACCEPTED, UNKNOWN_KEY)}


def verify(directory: Path, progress: ProgressCallback) -> str:
    """Read a whole backup, and describe it. Raises Unhealthy, or HostError if it cannot be read."""
    try:
        require_engine(find_stores(directory).values())
    except EngineMissing as error:
        problems, summary = (
            _check_files(directory, progress, error),
            "its rows were checked earlier",
        )
    else:
        coverage = verify_backup(directory, progress)
        if coverage.unchecked and not coverage.problems:
            raise HostError(f"{directory} could not be checked: {'; '.join(coverage.unchecked)}")
        problems, summary = coverage.problems, f"has {plural(coverage.keys.total(), 'key')}"
    if problems:
        raise Unhealthy(f"the backup in {directory} is not intact: {'; '.join(problems)}")
    return f"The backup is intact, and {summary}: {directory}"


def _check_files(directory: Path, progress: ProgressCallback, missing: EngineMissing) -> list[str]:
    """Without its engine, verify a backup whose rows were checked when it was fetched."""
    try:
        backup = StoredBackup(directory)
        if not backup.parts or not all("state" in note for note in backup.parts.values()):
            raise HostError(str(missing))
        absent = [f"there is no backup of {name}" for name in backup.absent]
        return absent or backup.find_problems(progress, TableChecks())
    except (CannotCheck, OSError) as error:
        raise HostError(f"{directory} could not be checked: {error}") from None
