"""Decides whether nodes may start on their hosts, and which files the hosts get."""

from __future__ import annotations

import posixpath
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from dynamo.admin.consequences import Risk
from dynamo.admin.suggest import unbroken
from dynamo.client.formatting import join_words
from dynamo.core.quorum.levels import quorum
from dynamo.operations.hosts.model import (
    STATE,
    VENV,
    HostRefused,
    HostState,
    Kind,
    NodeFiles,
    NodeState,
    Placement,
    RingView,
    Step,
)
from dynamo.operations.hosts.plan_permits import PermitPlan

SKIP_FILES = "To continue without this check, add --skip files"


class KeyVerdicts(NamedTuple):
    """Whether the ring accepts the workstation's access key, and the host's. None is unknown."""

    new: bool | None = None
    current: bool | None = None


class FileChoice(NamedTuple):
    """The files that a node will have, by name, and those of them that are left untouched."""

    contents: dict[str, bytes]
    untouched: tuple[str, ...]
    warning: Risk | None = None  # about a file that is not copied


def check_distinct(nodes: Sequence[NodeFiles]) -> None:
    """Reject files that contradict each other."""
    by_name: dict[str, NodeFiles] = {}
    by_secret: dict[tuple[str, str], NodeFiles] = {}
    for files in nodes:
        if (other := by_name.setdefault(files.name, files)).config != files.config:
            problem = f"both configure {files.name}"
        elif (other := by_secret.setdefault((files.host, files.secret_name), files)).ring.id != (
            files.ring.id
        ):
            problem = f"are of different rings, but both are for {files.host}"
        else:
            continue
        raise HostRefused(f"{other.source} and {files.source} {problem}", code="invalid_request")


def check_host(placement: Placement) -> None:
    """Check that a host is prepared for a node, and does not belong to another ring."""
    files, host = placement
    if not host.is_prepared:
        raise HostRefused(
            f"{host.address} lacks dynamo or its systemd unit",
            hint="Check the address, or see `dynamo docs deploy`",
        )
    if placement.node.ring.id not in ("", files.ring.id):
        raise HostRefused(
            f"{host.address} has the files of another ring in {STATE}",
            hint="Use another host, or move them away",
        )
    data = placement.node.data
    if is_on_other_disk(data.path) and not data.exists and not data.has_disk:
        raise HostRefused(
            f"{host.address} has no disk at {posixpath.dirname(data.path)}/ for {data.path}",
            hint="Mount it, or create that directory yourself",
        )


def is_on_other_disk(data_dir: str) -> bool:
    """Whether the unit needs a drop-in file to write to a data directory."""
    return not data_dir.startswith(f"{STATE}/")


def check_not_elsewhere(host: HostState, node: NodeState, ring: RingView) -> None:
    """Reject the start of a unit whose node already responds."""
    if node.unit == "inactive" and ring.is_responding(node.name):
        raise HostRefused(
            f"{node.name} is running at {ring.members[node.name].host}, but not under systemd on "
            f"{host.address}, so this would start a duplicate",
            hint="Check the host. To move the node, stop it first",
            code="node_up",
        )


def check_against_ring(placement: Placement, ring: RingView | None) -> None:
    """Reject a configuration file whose host or settings conflict with the running nodes."""
    files, node = placement.files, placement.node
    if node.is_running and node.data_dir not in ("", files.data_dir) and not node.data.has_data:
        raise HostRefused(
            f"{files.source} changes node.data_dir, so {files.name} would restart without its data",
            hint=f"Correct the file, or first stop the node and move its data. {SKIP_FILES}",
            code="unsafe",
        )
    if ring is not None:
        check_not_elsewhere(placement.host, node, ring)
        wanted, used = _as_in_ring(files.effective_settings, ring), ring.fixed_settings
    elif node.is_running:
        wanted, used = files.fixed_settings, node.fixed_settings
    else:
        return
    changed = [
        f"cluster.{name}" for name, value in used.items() if wanted.get(name, value) != value
    ]
    if changed and node.has_config:
        raise HostRefused(
            f"{files.source} changes {join_words(changed)}, so the ring would reject {files.name}",
            hint=f"Correct the file. {SKIP_FILES}",
            code="unsafe",
        )


def _as_in_ring(settings: Mapping[str, object], ring: RingView) -> Mapping[str, object]:
    """Resolve the default quorums, which depend on the ring's `n` and not on that of the file."""
    n, defaults = ring.fixed_settings.get("n"), [x for x in ("r", "w") if settings.get(x) == 0]
    explicit = {name: value for name, value in settings.items() if name not in defaults}
    return explicit | (dict.fromkeys(defaults, quorum(n)) if isinstance(n, int) else {})


def choose_files(
    placement: Placement, keys: KeyVerdicts, is_restore: bool, is_forced: bool = False
) -> FileChoice:
    """Choose between the workstation's access key and secret, and those on the host.

    If the verdict is unknown, the host keeps its key. The exceptions are `is_forced`, and a
    restore, which compares the key with the backup.
    """
    files, node = placement.files, placement.node
    warning, may_work = None, node.key not in (b"", files.key) and keys.current is not False
    if may_work and keys.new is False:
        warning = Risk(
            f"the ring rejects the access key of {files.source}, so {files.host} keeps its own",
            f"Replace your copy of {files.key_name} with the one in {STATE} there",
        )
    elif may_work and keys.new is None and not (is_restore or is_forced):
        warning = Risk(
            f"{files.host} keeps its own access key for {files.name}, because the ring has not "
            "confirmed yours",
            "To replace it, repeat the command with the running ring's URL, or add --skip files",
        )
    key = node.key if warning else files.key
    # A host's own secret may be newer, because nodes update it in a rotation.
    secret = node.secret if node.ring.id and not is_restore else files.secret
    contents = {files.secret_name: secret, files.key_name: key, f"{files.name}.toml": files.config}
    is_in_place = secret == node.secret and node.secret_path == f"{STATE}/{files.secret_name}"
    untouched = (files.secret_name,) if is_in_place else ()
    return FileChoice(contents, untouched, warning)


def describe_missing_ring(nodes: Sequence[NodeFiles]) -> Risk:
    """Explain why started nodes serve nothing, and what an operator can do."""
    places = join_words([f"{x.name} ({x.host}:{x.data_dir})" for x in nodes])
    advice = (
        "If a disk is not mounted, stop its node, mount it, and repeat this command. Otherwise, "
        "start or reconnect another member. If every member has lost its data, use `dynamo hosts "
        "restore`"
    )
    for files in [x for x in nodes if x.members][:1]:
        bootstrap = f"{VENV}/bin/dynamo node bootstrap -c {STATE}/{files.name}.toml"
        advice += (
            f". For a new, empty ring, run this as root on {files.host}: {unbroken(bootstrap)}"
        )
    return Risk(
        f"{places} joined no ring, and cannot serve yet. An empty node creates a ring only at the "
        "first start after `dynamo config init`",
        advice,
    )


def plan_start(
    nodes: Sequence[NodeFiles],
    is_addition: bool,
    skipped: Sequence[str],
    permits: Sequence[PermitPlan] = (),
) -> list[Step]:
    """Return the steps of `start` or `add`. No host changes until all have been checked."""
    steps = [Step(Kind.CHECK_FILES, files.host, (files.name,)) for files in nodes]
    if is_addition and "health" not in skipped:
        steps.append(Step(Kind.CHECK_HEALTH))
    kinds = [Kind.ADMIT] if is_addition else []
    kinds += [Kind.COPY_FILES, Kind.START]
    starts = {x.name: [Step(kind, x.host, (x.name,)) for kind in kinds] for x in nodes}
    # A ring's creator starts first, because a repeated run takes any started node for the ring.
    for plan in permits:
        steps += [*starts.pop(plan.creator, []), Step(Kind.DELETE_PERMITS, nodes=plan.nodes)]
    return steps + [step for of_node in starts.values() for step in of_node]
