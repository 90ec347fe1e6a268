"""The checks, backups and repairs that a run requests from the ring."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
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
from dynamo.admin.repair import REPAIR_S, run_repair, select_partitions
from dynamo.admin.survey import Survey, collect_survey, describe_versions
from dynamo.admin.transport import ACCEPTED, UNKNOWN_KEY, AdminTransport
from dynamo.backups.fetch import fetch_backups
from dynamo.backups.sets import verify_backup
from dynamo.client.errors import DynamoError
from dynamo.client.formatting import join_words, plural
from dynamo.hosts.model import HostError, Member, NodeFiles, Placement, RingIdentity, RingView
from dynamo.hosts.node_files import parse_key, parse_secret
from dynamo.net.addresses import Address
from dynamo.net.key_files import ClientKey
from dynamo.server.config import ConfigError, parse_address
from dynamo.server.security.keyring import CLIENT, PEER, server_keys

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
        survey, transport = collect_survey(self._connection), self._connection.transport
        members = {}
        for name, address in survey.ring.nodes.items():
            problem = (
                survey.replies[name].get("start_problem", "") if name in survey.replies else ""
            )
            members[name] = Member(address.host, survey.version(name), problem)
        ring_id = transport.key.ring if transport.key else ""
        tag = transport.pin.tag if transport.pin else b""
        return RingView(RingIdentity(ring_id, tag), members, _fixed_settings(survey))

    def optional_view(self) -> RingView | None:
        """Return None if the ring cannot be queried."""
        with suppress(DynamoError):
            return self.view()
        return None

    def accepts_key(self, key_file: bytes, placement: Placement) -> bool | None:
        """Return whether the ring of a host's node accepts an access key, or None if unknown.

        This needs no admin key, because the addresses are those in the host's file.
        """
        pair, node = parse_key(key_file), placement.node
        if pair is None:
            return False
        secrets = map(parse_secret, (node.secret, placement.files.secret))  # either may be outdated
        used = [*dict.fromkeys(secret.keys()[0] for secret in secrets if secret.is_valid())]
        seeds: Sequence[str] = ()
        with suppress(DynamoError):
            seeds = self._connection.options().seeds if self.is_named else ()
        outcomes: list[str] = []
        for port, addresses in ((CLIENT, [*node.client_addresses, *seeds]), (PEER, node.seeds)):
            key = ClientKey(node.name, pair, *server_keys(used, port))
            results = AdminTransport(key).handshakes(_parse(addresses), HANDSHAKE_S, port == PEER)
            outcomes += [x for x in results.values() if x in (ACCEPTED, UNKNOWN_KEY)]
            if outcomes:
                # A node that has missed a revocation still accepts the key.
                return outcomes.count(ACCEPTED) > outcomes.count(UNKNOWN_KEY)
        return None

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
        result = fetch_backups(self._connection, directory.absolute(), None, BACKUP_S, progress)
        if result.errors:
            reasons = "; ".join(f"{name}: {error}" for name, error in result.errors.items())
            raise Unhealthy(f"the backup in {directory} is incomplete ({reasons})")

    def repair(self, progress: ProgressCallback) -> str:
        """Sync all replicas, and describe the result. Raises Unhealthy if some still differ."""
        survey = collect_survey(self._connection)
        partitions = select_partitions(survey, None, None)
        outcome = run_repair(
            self._connection, survey, partitions, scrub=False, timeout=REPAIR_S, progress=progress
        )
        if not outcome.ok:
            hint = f"See `{suggest.command('repair')}`, and then run the command again"
            raise Unhealthy("some replicas differ after the repair, or keys are lost", hint=hint)
        count = plural(len(partitions), "partition is", "partitions are")
        return f"{count} in sync on all replicas."

    def describe_versions(self) -> str:
        """Return "" if the ring cannot be queried."""
        with suppress(DynamoError):
            survey = collect_survey(self._connection)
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


def _parse(addresses: Iterable[str]) -> dict[str, Address]:
    parsed = {}
    for text in addresses:
        with suppress(ConfigError):
            parsed[text] = parse_address("an address", text)
    return parsed


def verify(directory: Path, progress: ProgressCallback) -> str:
    """Read a whole backup, and describe it. Raises Unhealthy, or HostError if it cannot be read."""
    coverage = verify_backup(directory, progress)
    if coverage.problems:
        raise Unhealthy(f"the backup in {directory} is not intact: {'; '.join(coverage.problems)}")
    if coverage.unchecked:
        raise HostError(f"{directory} could not be checked: {'; '.join(coverage.unchecked)}")
    return f"The backup is intact, and has {plural(coverage.keys.total(), 'key')}: {directory}"
