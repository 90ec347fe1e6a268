"""`RingOperations`: the methods of the admin client that change a ring, and their results."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from dynamo.admin import changes, suggest
from dynamo.admin.access_keys import missing_admission
from dynamo.admin.backup import BACKUP_S, back_up_nodes
from dynamo.admin.connection import AdminConnection
from dynamo.admin.drain import DRAIN_S, await_hint_delivery, check_drain, drain_target, set_draining
from dynamo.admin.errors import Refused, Unfinished, Unhealthy
from dynamo.admin.progress import ProgressCallback, ignore_progress
from dynamo.admin.repair import REPAIR_S, accept_losses, run_repair, select_partitions
from dynamo.admin.survey import collect_survey
from dynamo.admin.tasks import (
    await_task,
    check_done,
    fetch_task,
    list_tasks,
    running_task,
    task_progress,
)
from dynamo.admin.transfer_space import unchecked_notes
from dynamo.client.errors import ConfigurationError, WrongType
from dynamo.client.options import Seconds, seconds_ms
from dynamo.core.base import reports
from dynamo.core.base.config import check_site_name


@dataclass(frozen=True)
class ChangePlan:
    """The cost and risks of the staged changes. `commit` checks that its `id` is still current.

    `changes` describes them, as in "join n4". `partitions` will be reassigned, and copying an
    estimated `size` bytes will take at least `duration` seconds. `warnings` lists the risks, such
    as too little disk space, and the violated placement rules. `data_loss` describes what a forced
    removal may lose, and is "" for any other plan. `replicas` maps each site to its replication
    factor before and after, and `lowered` says which failures lose data wherever it falls. Of
    `size`, `size_between_sites` bytes are sent from one site to another. `peers` maps each site
    that has a scatter width, before or after, to the most peers that share data with one node,
    before and after.
    """

    id: str
    changes: tuple[str, ...]
    partitions: int
    size: int
    duration: float
    warnings: tuple[str, ...]
    data_loss: str
    replicas: Mapping[str, tuple[int, int]] = field(default_factory=dict, hash=False)
    lowered: tuple[str, ...] = ()
    size_between_sites: int = 0
    peers: Mapping[str, tuple[int, int]] = field(default_factory=dict, hash=False)


@dataclass(frozen=True)
class ChangeTask:
    """A committed plan, which the nodes carry out in the background. Commands take its `id`.

    `state` is "running", "done", "aborted" or "superseded", and `started` is a Unix timestamp.
    `nodes` maps each affected node to "join", "leave", "remove" or "reweight". `partitions_done` of
    its `partitions` are in place, and `blockers` describes what the others are waiting for.
    """

    id: str
    state: str
    started: float
    nodes: Mapping[str, str]
    partitions: int
    partitions_done: int
    blockers: tuple[str, ...]


@dataclass(frozen=True)
class RepairResult:
    """The result of a repair, which is true if it is `ok`.

    `unsynced` lists the partitions whose replicas still differ or did not respond. `lost_keys` is a
    lower bound on the number of keys that have no intact replica. `ok` means that there are
    neither. `rows_transferred` counts the rows that nodes exchanged meanwhile.
    """

    ok: bool
    rows_transferred: int
    unsynced: tuple[int, ...]
    lost_keys: int

    def __bool__(self) -> bool:
        return self.ok


class RingOperations:
    """Membership changes, drain, repair and backup."""

    def __init__(self, connection: AdminConnection) -> None:
        if isinstance(connection, str):
            raise WrongType(
                f"{type(self).__name__}() does not take a URL",
                hint="Create the client with dynamo.admin.connect(url)",
            )
        self._connection = connection

    # --- staging ----------------------------------------------------------------------------------

    def join(
        self,
        name: str,
        *,
        weight: int | None = None,
        site: str | None = None,
        if_needed: bool = False,
    ) -> None:
        """Stage adding a running node. `weight` is its relative share of the data, by default 1.

        `site` is an existing or new site, and is required if the ring has several. Waits up to 5 s
        for the ring to discover a node that has just started.
        """
        _check_names(name)
        if weight is not None:
            _check_weight(weight)
        if site is not None:
            _check_site(site)
        change = changes.membership_change("join", name, weight=weight, site=site)
        self._stage(change, if_needed, new_node=name)

    def leave(self, name: str, *, if_needed: bool = False) -> None:
        """Stage decommissioning a running node, which hands off its data and leaves the ring."""
        _check_names(name)
        self._stage(changes.membership_change("leave", name), if_needed)

    def remove(
        self, name: str, *, force: bool = False, discard: bool = False, if_needed: bool = False
    ) -> None:
        """Stage removing a node that is permanently down. Its replicas are rebuilt from the others.

        `force` removes it even if too few replicas remain, which may lose acknowledged writes.
        If it ever comes back, it quarantines its data, or with `discard` drops it.
        """
        _check_names(name)
        _check_flags(force=force, discard=discard)
        self._stage(
            changes.membership_change("remove", name, force=force, discard=discard), if_needed
        )

    def replace(
        self,
        name: str,
        by: str,
        *,
        force: bool = False,
        discard: bool = False,
        if_needed: bool = False,
    ) -> None:
        """Stage moving all partitions of a node to the new node `by`.

        The old node leaves if it is up. Otherwise it is removed, with `force` and `discard` as in
        `remove`.
        """
        _check_names(name, by)
        _check_flags(force=force, discard=discard)
        change = changes.membership_change("replace", name, by=by, force=force, discard=discard)
        self._stage(change, if_needed, new_node=by)

    def reweight(self, name: str, weight: int, *, if_needed: bool = False) -> None:
        """Stage a new weight for a node, which sets its share of data relative to other nodes."""
        _check_names(name)
        _check_weight(weight)
        self._stage(changes.membership_change("reweight", name, weight=weight), if_needed)

    def replicas(self, count: int, *, site: str | None = None, if_needed: bool = False) -> None:
        """Stage a new replication factor. `site` is required if the ring has several sites.

        A count of 0 retires the site. Its nodes remain members until they leave.
        """
        if site is not None:
            _check_site(site)
        least, most = int(site is None), changes.REPLICAS_MAX
        if type(count) is not int or not least <= count <= most:
            raise ConfigurationError(
                f"count must be a whole number from {least} to {most}, not {count!r}"
            )
        self._stage(changes.replicas_change(count, site), if_needed)

    def scatter_width(
        self, width: int | None, *, site: str | None = None, if_needed: bool = False
    ) -> None:
        """Stage a limit on the number of peers that share data with each node. None removes it.

        `site` is required if the ring has several sites.
        """
        if site is not None:
            _check_site(site)
        most = changes.SCATTER_WIDTH_MAX
        if width is not None and (type(width) is not int or not 1 <= width <= most):
            raise ConfigurationError(
                f"width must be a whole number from 1 to {most}, or None, not {width!r}"
            )
        self._stage(changes.scatter_width_change(width, site), if_needed)

    def remove_site(self, site: str, *, force: bool = False, if_needed: bool = False) -> None:
        """Stage removing all nodes of a site that is permanently down.

        This requires `force`, because writes that have not reached another site are lost.
        """
        _check_site(site)
        _check_flags(force=force)
        self._stage(changes.membership_change("remove", "", site=site, force=force), if_needed)

    def _stage(self, change: reports.StagedChange, if_needed: bool, new_node: str = "") -> None:
        _check_flags(if_needed=if_needed)
        connection = self._connection
        with connection.suggestions():
            contact = changes.choose_contact(connection)
            if new_node:
                contact = changes.await_discovery(connection, contact, [new_node])
                if refusal := missing_admission(connection, contact, [new_node]):
                    raise refusal
            if change["verb"] in ("remove", "replace"):
                contact = changes.await_lockouts(connection, contact)
            changes.stage_change(connection, contact, change, if_needed)

    def clear(self, name: str | None = None) -> None:
        """Discard all staged changes, or only any for the node or site `name`."""
        if name is not None:
            _check_names(name)
        with self._connection.suggestions():
            contact = changes.choose_contact(self._connection)
            if changes.staged_for(self._connection, contact, name or ""):
                changes.clear_staged(self._connection, contact, name or "")

    # --- plans and tasks --------------------------------------------------------------------------

    def plan(self) -> ChangePlan:
        """Plan all staged changes, including other operators', without applying them.

        Raises Refused if there is nothing to plan.
        """
        with self._connection.suggestions():
            plan = changes.fetch_plan(self._connection, changes.choose_contact(self._connection))
            risks = map(suggest.from_node, [*plan["risks"], *plan["warnings"]])
            return ChangePlan(
                id=plan["plan"],
                changes=tuple(map(changes.describe_change, plan["staged"])),
                partitions=plan["arcs"],
                size=plan["bytes"],
                duration=plan["seconds"],
                warnings=(*risks, *plan["violations"], *unchecked_notes(plan)),
                data_loss=plan["loss"],
                replicas={x["site"]: (x["n_now"], x["n_after"]) for x in plan["sites"]},
                lowered=tuple(plan["lowered"]),
                size_between_sites=plan["bytes_between_sites"],
                peers={
                    x["site"]: (x["now"]["peers"], x["after"]["peers"]) for x in plan["scatter"]
                },
            )

    def commit(
        self,
        plan: ChangePlan,
        wait: Seconds | None = None,
        *,
        allow_data_loss: bool = False,
        allow_full_disk: bool = False,
        progress: ProgressCallback | None = None,
    ) -> ChangeTask:
        """Start a plan's task and return it. With `wait`, wait that long for the task to finish.

        Raises Refused if the ring or the staged changes have changed since the plan was made, or if
        it has a forced removal or lowers a replication factor and `allow_data_loss` is false. A
        plan that does not fit on a disk needs `allow_full_disk`, unless it removes or replaces a
        node that is down. Raises Unfinished if the wait times out, in which case the task
        continues, and TaskEnded if it is aborted or superseded.
        """
        if not isinstance(plan, ChangePlan):
            raise ConfigurationError(f"plan must be the result of plan(), not {plan!r}")
        _check_flags(allow_data_loss=allow_data_loss, allow_full_disk=allow_full_disk)
        timeout = None if wait is None else _seconds("wait", wait)
        connection, report = self._connection, _callback(progress)
        with connection.suggestions():
            contact = changes.choose_contact(connection)
            current = changes.fetch_plan(connection, contact, plan.id)
            if changes.abandoned_nodes(current) and not allow_data_loss:
                raise Refused(
                    "the plan abandons replicas, which may lose acknowledged writes: nothing was "
                    "committed",
                    hint="Review plan.data_loss, and pass allow_data_loss=True",
                    code="needs_confirmation",
                )
            if current["lowered"] and not allow_data_loss:
                raise Refused(
                    "the plan lowers a replication factor, so fewer failures will lose data: "
                    "nothing was committed",
                    hint="Review plan.lowered, and pass allow_data_loss=True",
                    code="needs_confirmation",
                )
            changes.check_plan(connection, current, allow_full_disk)
            task_id = changes.commit_plan(connection, contact, current)["task"]
            if timeout is None:
                return _change_task(fetch_task(connection, task_id))
            return self._await(task_id, timeout, report)

    def apply(
        self,
        wait: Seconds,
        *,
        allow_data_loss: bool = False,
        allow_full_disk: bool = False,
        progress: ProgressCallback | None = None,
    ) -> ChangeTask | None:
        """Commit all staged changes, and wait as `commit` does. It is safe to call again.

        If nothing is staged, this waits for the latest running task, or returns None.
        `allow_data_loss` and `allow_full_disk` accept the same risks as in `commit`.
        """
        timeout, connection, report = _seconds("wait", wait), self._connection, _callback(progress)
        try:
            plan = self.plan()
        except Refused as refusal:
            if refusal.code != "nothing_staged":
                raise
        else:
            return self.commit(
                plan,
                wait,
                allow_data_loss=allow_data_loss,
                allow_full_disk=allow_full_disk,
                progress=progress,
            )
        with connection.suggestions():
            task_id = running_task(connection, changes.choose_contact(connection))
            return self._await(task_id, timeout, report) if task_id else None

    def _await(self, task_id: str, timeout: float, report: ProgressCallback) -> ChangeTask:
        task = await_task(self._connection, task_id, timeout, lambda x: report(task_progress(x)))
        check_done(task)
        return _change_task(task)

    def tasks(self) -> list[ChangeTask]:
        """Return the running and recent tasks, newest first."""
        with self._connection.suggestions():
            contact = changes.choose_contact(self._connection)
            return [_change_task(task) for task in list_tasks(self._connection, contact)]

    # --- maintenance ------------------------------------------------------------------------------

    def drain(
        self, name: str, *, timeout: Seconds = DRAIN_S, progress: ProgressCallback | None = None
    ) -> int:
        """Make a node refuse client requests until it restarts, and wait for it to deliver hints.

        Returns the number of hints that remain because their target replicas are down. Raises
        Unfinished after `timeout`, in which case the node stays drained.
        """
        _check_names(name)
        seconds, report = _seconds("timeout", timeout), _callback(progress)
        with self._connection.suggestions():
            survey = collect_survey(self._connection)
            node, _ = drain_target(self._connection, name, survey)
            check_drain(self._connection, survey, name)
            set_draining(self._connection, node, True)
            return sum(await_hint_delivery(self._connection, node, seconds, report).values())

    def undrain(self, name: str) -> None:
        """Make a drained node accept client requests again."""
        _check_names(name)
        with self._connection.suggestions():
            node, _ = drain_target(self._connection, name)
            set_draining(self._connection, node, False)

    def repair(
        self,
        *,
        node: str | None = None,
        scrub: bool = False,
        timeout: Seconds = REPAIR_S,
        progress: ProgressCallback | None = None,
    ) -> RepairResult:
        """Run anti-entropy now, and wait up to `timeout` for the replicas to converge.

        `node` limits the wait to that node's partitions. With `scrub`, every node first reads all
        its rows to detect corruption; if that also takes `timeout`, Unfinished is raised.
        """
        if node is not None:
            _check_names(node)
        _check_flags(scrub=scrub)
        seconds, report = _seconds("timeout", timeout), _callback(progress)
        connection = self._connection
        with connection.suggestions():
            before = collect_survey(connection)
            selected = select_partitions(before, None, node)
            outcome = run_repair(
                connection, before, selected, scrub=scrub, timeout=seconds, progress=report
            )
        # A node may be unable to count the keys that it has lost.
        lost = sum(max(1, loss["keys"]) for loss in outcome.losses.values())
        return RepairResult(
            ok=outcome.ok,
            rows_transferred=outcome.rows_transferred,
            unsynced=tuple(sorted(outcome.differing + outcome.not_compared)),
            lost_keys=len(outcome.corrupt_keys) + lost,
        )

    def accept_loss(self) -> None:
        """Accept the loss of the keys that no replica has, as `dynamo repair accept` does.

        Reads stop raising `dynamo.DataLost`, and return what is left: a key can be missing, or have
        a value that was replaced or deleted. Raises Unfinished if some reads may still fail.
        """
        with self._connection.suggestions():
            if problem := accept_losses(self._connection).problem:
                raise Unfinished(f"the loss was not accepted on every node. {problem}")

    def backup(
        self,
        directory: str | os.PathLike[str],
        *,
        node: str | None = None,
        timeout: Seconds = BACKUP_S,
        progress: ProgressCallback | None = None,
    ) -> dict[str, str]:
        """Back up every node, or only `node`, to `directory`/NAME on that node's own machine.

        Returns the path of each node's backup, which that node has verified. `timeout` applies to
        each node. If a node fails, the others are still backed up, and then Unhealthy is raised.
        """
        if not isinstance(directory, str | os.PathLike) or directory == "":
            raise ConfigurationError(f"directory must be a path, not {directory!r}")
        if node is not None:
            _check_names(node)
        seconds, report = _seconds("timeout", timeout), _callback(progress)
        with self._connection.suggestions():
            path = Path(directory).absolute()
            backups, errors = back_up_nodes(self._connection, path, node, seconds, report)
        if errors:
            reasons = "; ".join(f"{name}: {error}" for name, error in errors.items())
            raise Unhealthy(
                f"the backup is incomplete ({reasons})",
                hint="Fix the errors, then back up all nodes again, to another directory",
            )
        return {backup["node"]: backup["path"] for backup in backups}


def _change_task(task: reports.Task) -> ChangeTask:
    return ChangeTask(
        id=task["task"],
        state=task["state"],
        started=task["started_wall_ms"] / 1000,
        nodes=task["nodes"],
        partitions=task["arcs"],
        partitions_done=task["arcs_done"],
        blockers=tuple(task["waiting"]),
    )


# --- argument checks ------------------------------------------------------------------------------


def _check_names(*names: object) -> None:
    for name in names:
        if not isinstance(name, str) or not name or not name.isprintable():
            raise ConfigurationError(f"expected a node name, such as 'n1', not {name!r}")


def _check_site(site: object) -> None:
    try:
        check_site_name(site)
    except ValueError as error:
        raise ConfigurationError(str(error)) from None


def _check_weight(weight: object) -> None:
    if type(weight) is not int or weight < 1:
        raise ConfigurationError(f"weight must be a whole number of at least 1, not {weight!r}")


def _check_flags(**flags: object) -> None:
    for name, value in flags.items():
        if type(value) is not bool:
            raise ConfigurationError(f"{name} must be True or False, not {value!r}")


def _seconds(name: str, duration: Seconds) -> float:
    return seconds_ms(name, duration) / 1000


def _callback(progress: ProgressCallback | None) -> ProgressCallback:
    if progress is not None and not callable(progress):
        raise ConfigurationError(f"progress must be a function, not {progress!r}")
    return progress or ignore_progress
