"""Performs `start`, `add` and `restore`, which copy the workstation's files to the hosts."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from pathlib import Path

from dynamo.admin.consequences import Risk
from dynamo.admin.progress import wait_until
from dynamo.client.errors import DynamoError
from dynamo.operations.hosts import changes, plan_restore, plan_start
from dynamo.operations.hosts.model import (
    STATE,
    HostError,
    HostRefused,
    Kind,
    NodeFiles,
    Placement,
    Step,
    permit_name,
)
from dynamo.operations.hosts.node_files import read_node_files
from dynamo.operations.hosts.observe import observe_placement
from dynamo.operations.hosts.permits import delete_permits, plan_permits
from dynamo.operations.hosts.plan_permits import PermitPlan
from dynamo.operations.hosts.plan_restore import BackupPart
from dynamo.operations.hosts.ring import verify
from dynamo.operations.hosts.run import Run
from dynamo.server.snapshots.manifest import CONFIG_FILE, MANIFEST, PART, BackupError, read_manifest

RING_WAIT_S, POLL_S = 10.0, 0.3  # for an empty node to find its ring
START_ADVICE = "Once every node"  # from `dynamo restore`
WITHOUT_FILES = (
    "Without the original ring's files, see `dynamo docs disaster-recovery#every-machine-is-lost`"
)


class _Starter:
    """The steps that check and copy the files of nodes, and start them."""

    def __init__(self, run: Run, nodes: Sequence[NodeFiles]) -> None:
        plan_start.check_distinct(nodes)
        self._run, self._say = run, run.reporter.say
        self._files = {files.name: files for files in nodes}
        self.placements = {name: self._observe(name) for name in self._files}
        self._choices: dict[str, plan_start.FileChoice] = {}
        self._changed: dict[str, dict[str, str]] = {}  # the results of `copy_files`, by node
        self.permits: list[PermitPlan] = []

    def handlers(self) -> dict[Kind, Callable[[Step], None]]:
        return {
            Kind.CHECK_HEALTH: self._run.check_health,
            Kind.CHECK_FILES: self._check_files,
            Kind.ADMIT: self._admit,
            Kind.COPY_FILES: self._copy_files,
            Kind.START: self._start,
            Kind.DELETE_PERMITS: self._delete_permits,
        }

    def _observe(self, name: str) -> Placement:
        files = self._files[name]
        placement = observe_placement(self._run.hosts.to(files.host), files)
        plan_start.check_host(placement)
        return placement

    def _check_files(self, step: Step) -> None:
        run, placement = self._run, self.placements[step.nodes[0]]
        files, node = placement.files, placement.node
        keys = plan_start.KeyVerdicts()
        if run.options.action == "add":  # it admits the key, or refuses if another one is valid
            keys = plan_start.KeyVerdicts(new=True)
            if run.options.dry_run:
                run.ring.is_admitted(files)
        elif node.key not in (b"", files.key):
            keys = plan_start.KeyVerdicts(
                *(run.ring.accepts_key(key, placement) for key in (files.key, node.key))
            )
        is_restore, is_forced = run.options.action == "restore", "files" in run.options.skipped
        choice = plan_start.choose_files(placement, keys, is_restore, is_forced)
        if choice.warning:
            run.reporter.warn(choice.warning)
        if not is_forced:
            connection = run.hosts.to(step.host)
            if error := changes.check_new_files(connection, files, choice.contents):
                message = f"{step.host} rejects {files.source} ({error.rstrip('.')})"
                raise HostRefused(message, hint=plan_start.SKIP_FILES, code="invalid_request")
        self._choices[files.name] = choice

    def _admit(self, step: Step) -> None:
        is_new = self._run.ring.admit(self._files[step.nodes[0]], self._run.reporter.warn)
        when = "now" if is_new else "already"
        self._say(f"{step.nodes[0]} is {when} authorised to connect to the ring.")

    def _copy_files(self, step: Step) -> None:
        (name,), connection = step.nodes, self._run.hosts.to(step.host)
        self._say(f"Copying the files of {name} to {step.host}.")
        choice = self._choices[name]
        contents = {x: data for x, data in choice.contents.items() if x not in choice.untouched}
        if self._gets_permit(files := self._files[name]):
            contents = {permit_name(name): files.permit} | contents  # the order matters
        self._changed[name] = changes.copy_files(connection, files, contents)
        for path, change in self._changed[name].items():
            if change == "replaced":
                self._say(f"{step.host}: the previous {Path(path).name} is kept in {STATE}.")

    def _gets_permit(self, files: NodeFiles) -> bool:
        if not files.permit or self._run.options.action != "start":
            return False
        return not files.is_durable or any(x.creator == files.name for x in self.permits)

    def _delete_permits(self, step: Step) -> None:
        (plan,) = (x for x in self.permits if x.nodes == step.nodes)
        delete_permits(self._run, plan)
        if plan.creator:
            self._say(f"{plan.creator} has created the ring, and the permits are deleted.")
        else:
            self._say("The ring was created earlier, so its remaining permits are deleted.")

    def _start(self, step: Step) -> None:
        (name,), connection = step.nodes, self._run.hosts.to(step.host)
        changed, node = self._changed.get(name, {}), self.placements[name].node
        # A node that has data keeps its files, also if it does not start.
        is_new = not node.data.has_data and self._run.options.action != "restore"
        created = [path for path, change in changed.items() if change == "created" and is_new]
        changes.start_node(connection, self._files[name], created)
        if self._run.options.action != "restore" and node.restoring:
            changes.finish_restore(connection, step.nodes)
        if not node.is_running:
            self._say(f"{name} has started on {step.host}.")
            return
        self._say(f"{name} was already running on {step.host}.")
        if changed:
            self._run.outcome.needs_restart.append(name)


def start(run: Run, files: Sequence[Path]) -> None:
    """Perform `start` or `add`. They stop no node, so they do not wait for other runs."""
    nodes = [read_node_files(file) for file in files]
    starter, is_addition = _Starter(run, nodes), run.options.action == "add"
    named_ring = None
    if is_addition or run.ring.is_named:
        named_ring = run.ring.view() if is_addition else run.ring.optional_view()
    for placement in starter.placements.values():
        is_own = named_ring is not None and named_ring.identity.matches(placement.files.ring)
        if is_addition and not is_own:
            raise HostRefused(
                f"{placement.files.source} is not for the ring that would admit its access key",
                hint="Check --url or DYNAMO_URL",
                code="unsafe",
            )
        if "files" not in run.options.skipped:
            plan_start.check_against_ring(placement, named_ring if is_own else None)
    distinct = [placement.files for placement in starter.placements.values()]
    starter.permits = plan_permits(run, [*starter.placements.values()], named_ring)
    steps = plan_start.plan_start(distinct, is_addition, run.options.skipped, starter.permits)
    run.perform(steps, starter.handlers())
    if not is_addition and not run.options.dry_run:
        of_new_rings = {name for plan in starter.permits if plan.creator for name in plan.nodes}
        _warn_without_ring(
            run, [x for name, x in starter.placements.items() if name not in of_new_rings]
        )


def _warn_without_ring(run: Run, placements: Sequence[Placement]) -> None:
    """Warn of started nodes that find no ring, and therefore serve nothing."""
    waiting = [x.files for x in placements if x.node.data.lacks_ring or not x.node.data.has_data]

    def have_found_ring() -> bool:
        observed = [observe_placement(run.hosts.to(x.host), x) for x in waiting]
        waiting[:] = [x.files for x in observed if x.node.data.lacks_ring]
        return not waiting

    if not wait_until(have_found_ring, RING_WAIT_S, POLL_S):
        run.reporter.warn(plan_start.describe_missing_ring(waiting))


class _Restorer(_Starter):
    """Adds the steps that restore a backup."""

    def __init__(
        self, run: Run, nodes: Sequence[NodeFiles], backup: Path, parts: dict[str, BackupPart]
    ) -> None:
        super().__init__(run, nodes)
        self._backup, self._parts = backup, parts
        self._has_warnings = False

    def handlers(self) -> dict[Kind, Callable[[Step], None]]:
        return super().handlers() | {Kind.RESTORE: self._restore, Kind.FINISH: self._finish}

    def _copy_files(self, step: Step) -> None:
        (name,), part = step.nodes, self._parts[step.nodes[0]]
        changes.stop_node(self._run.hosts.to(step.host), name)  # it may be waiting to restart
        earlier, placement = self.placements[name], self._observe(name)
        if plan_restore.data_state(placement.node, part) != plan_restore.data_state(
            earlier.node, part
        ):
            raise plan_restore.data_refusal([placement], self._parts)
        super()._copy_files(step)

    def _restore(self, step: Step) -> None:
        (name,), run = step.nodes, self._run
        self._say(f"Copying the backup of {name} to {step.host}, and restoring it.")
        paths = sorted(path for path in (self._backup / name).rglob("*") if path.is_file())
        with run.reporter.progress() as progress:
            output = changes.restore_node(
                run.hosts.to(step.host),
                self._files[name],
                changes.archive({str(x.relative_to(self._backup)): x for x in paths}, progress),
                self._parts[name].checksum,
                force="verify" in run.options.skipped,
            )
        for line in output.splitlines():
            if line.startswith("WARNING: "):
                self._has_warnings = True
                effect = f"{name}: {line.removeprefix('WARNING: ').rstrip('.')}"
                run.reporter.warn(Risk(effect, "Correct this before the nodes start"))
            elif line and not line.startswith(START_ADVICE):
                self._say(line)

    def _start(self, step: Step) -> None:
        if self._has_warnings:
            raise HostError(
                "no node was started, because of the warnings above",
                hint="Correct their causes, and run the command again to start the nodes",
            )
        super()._start(step)

    def _finish(self, step: Step) -> None:
        connection = self._run.hosts.to(step.host)
        changes.remove_backup_copy(connection, self._files[step.nodes[0]])
        changes.finish_restore(connection, step.nodes)


def restore(run: Run, backup: Path, directory: Path) -> None:
    """Restore every node in a backup, with its files in `directory`, and then start them."""
    _verify(run, backup)
    parts = _read_parts(backup)
    nodes = [_files_of(name, backup, directory) for name in parts]
    run.lock(sorted({files.host for files in nodes}))
    restorer = _Restorer(run, nodes, backup, parts)
    placements = [*restorer.placements.values()]
    restorer.permits = plan_permits(run, placements, None)
    plan = plan_restore.plan_restore(placements, parts, restorer.permits)
    for name in plan.restored:
        run.reporter.say(f"{name} is already restored from this backup.")
    if plan.risk:
        run.reporter.warn(plan.risk)
    run.perform(plan.steps, restorer.handlers())


def _verify(run: Run, backup: Path) -> None:
    try:
        with run.reporter.progress() as progress:
            summary = verify(backup, progress)
    except DynamoError as error:
        if "verify" not in run.options.skipped:
            message = f"nothing was restored: {error}"
            hint = "See `dynamo docs disaster-recovery#if-the-restore-fails`"
            raise HostRefused(message, hint=hint, code="needs_confirmation") from None
        run.reporter.warn(Risk(str(error), "The readable keys will be restored"))
    else:
        run.reporter.say(summary)


def _read_parts(backup: Path) -> dict[str, BackupPart]:
    parts = {}
    for manifest in sorted(backup.glob(f"*/{MANIFEST}")):
        if not manifest.parent.name.endswith(PART):
            try:
                run = read_manifest(manifest.parent).get("run", "")
            except BackupError as error:
                raise HostRefused(str(error), code="invalid_request") from None
            checksum = hashlib.sha256(manifest.read_bytes()).hexdigest()
            parts[manifest.parent.name] = BackupPart(run, checksum)
    if not parts:
        message = f"{backup} must be a whole backup, with a directory for each node"
        raise HostRefused(message, code="invalid_request")
    return parts


def _files_of(name: str, backup: Path, directory: Path) -> NodeFiles:
    file = directory / f"{name}.toml"
    if not file.exists():
        hint = f"Copy it from {backup / name / CONFIG_FILE}"
        raise HostRefused(f"there is no {file}", hint=hint, code="not_found")
    files = read_node_files(file, WITHOUT_FILES)
    if files.name != name:
        raise HostRefused(f"{file} configures {files.name}, not {name}", code="invalid_request")
    return files
