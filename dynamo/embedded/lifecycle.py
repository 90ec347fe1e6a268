"""The lifecycle of a `dynamo.local` ring: opening, sharing, restarting and closing.

A ring with a path is shared. Its first user starts it, later users in any process join it, and the
nodes stop when the last user leaves (see `sharing`). All users have the same control over it. A
ring without a path belongs to one process, whose forks and workers can use it until that process
closes it. Its directory exists from the start, because a worker may be the first to open it.

Each node is a child of the process that started it, and outlives it only if other users remain.
"""

from __future__ import annotations

import gc
import os
import random
import shutil
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cache, partial
from importlib.util import find_spec
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from dynamo.admin.transport import AdminTransport
from dynamo.client.access_key import read_key
from dynamo.client.errors import ConfigurationError, ConnectionFailed
from dynamo.client.origin import after_atexit
from dynamo.core.base import reports
from dynamo.embedded import access_keys, copies, creation, data_checks, layout, temporary
from dynamo.embedded.layout import HOST, NodeEntry
from dynamo.embedded.pidfile import namespace
from dynamo.embedded.processes import (
    NodeFailed,
    NodeProcess,
    PortTaken,
    are_free,
    free_ports,
    has_crashed,
)
from dynamo.embedded.sharing import RingLease, members
from dynamo.embedded.supervisor import Supervisor, log
from dynamo.net.addresses import Address
from dynamo.osutil.fsync import make_directory
from dynamo.server.exit_codes import REFUSED

# A node that has just started on a slow or full disk may take several seconds to respond.
REQUEST_S = 30.0
START_TRIES = 5
READY_S = 60.0
# While a peer is down, some partitions cannot sync, so a node is ready once it serves.
READY_DEGRADED_S = 3.0
# How long closing waits for the lock. The nodes notice the last user's exit in any case.
LEAVE_S = 10.0
DEPARTED = ("left", "removed")
NOT_OPEN = "this ring is not open: it was closed. Call open() or use a with block to restart it"
GAINED_KEYS = (
    "the ring at %s has new access keys. Clients that do not use ring.client() or ring.url must "
    "pass %s, and clients of its gateways need a token. auth=False turns authentication off"
)


def _check_platform() -> None:
    if not hasattr(os, "register_at_fork") or find_spec("fcntl") is None:
        raise ConfigurationError(
            "dynamo.local requires Linux or another POSIX system",
            hint="On Windows, run the nodes in WSL or in a container, and use dynamo.connect. "
            "Tests can use dynamo.testing.FakeClient",
        )


class RingLifecycle:
    """Opens, shares and closes a ring, and tracks its node processes."""

    # Whether an existing ring's settings replace the given ones, which are then for a new ring.
    _adopts_settings = False

    def __init__(
        self,
        nodes: int | None,
        path: str | Path | None,
        durability: str,
        options: dict[str, Any],
        zones: Sequence[str] = (),
        sites: Mapping[str, int] | None = None,
    ) -> None:
        _check_platform()
        self._has_fixed_size = nodes is not None  # otherwise an existing ring may have any size
        self._site_sizes = {} if sites is None else layout.check_sites(sites, nodes, options)
        if self._site_sizes:
            nodes = sum(self._site_sizes.values())
            options = options | {"first_site": next(iter(self._site_sizes))}
        self._count = count = layout.NODES if nodes is None else nodes
        layout.check(count, durability, options)
        self._zones = list(zones)
        self._members = [f"n{number}" for number in range(1, count + 1)]
        self._options = layout.with_defaults(options)
        # None means access keys, unless the ring is already running without them.
        self._requested_auth: bool | None = self._options.pop(layout.AUTH, None)
        self._durability = durability
        self._given_path = None if path is None else layout.resolve_path(path)
        # Every node that was started, including former members and nodes that have not joined.
        self._processes: dict[str, NodeProcess] = {}
        self._entries: dict[str, NodeEntry] = {}
        self._sides: dict[str, int] = {}  # node -> side of the network partition; default -1
        self._is_partitioned = False
        self._path: Path | None = None  # set while the ring is open or opening
        self._lease: RingLease | None = None
        self._open_transport: AdminTransport | None = None
        self._finalizer: weakref.finalize[..., Any] | None = None
        self._supervisor: Supervisor | None = None
        self._opening = threading.RLock()
        self._is_open = self._is_entered = self._was_closed = False
        self._temporary_path: Path | None = None
        _rings.add(self)
        if path is None:
            options = {x: y for x, y in self._options.items() if x not in ("log", "log_level")}
            self._call_id = temporary.current_call_id(
                (count, durability, options, zones, sites, self._requested_auth)
            )
            if not any(temporary.parent_directories(self._call_id)):
                self._create_temporary()

    @property
    def nodes(self) -> list[str]:
        """The names of the members."""
        if self._is_open:
            self._reload_layout()
        return self._members

    # --- open and close ---------------------------------------------------------------------------

    def __enter__(self) -> Self:
        if self._is_entered:
            raise RuntimeError("this ring is open already")
        self.open()
        self._is_entered = True
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def open(self) -> Self:
        """Start the nodes, or join a running ring, and wait until they are ready.

        The first use of the ring calls this automatically. It does nothing if the ring is open.
        """
        with self._opening:
            if self._path is None:
                try:
                    with data_checks.ownership_errors(self._given_path):
                        self._open()
                except BaseException:
                    self.close()
                    self._was_closed = False  # the next use may try again
                    raise
                self._is_open, self._was_closed = True, False
                if self._supervisor is not None:
                    self._supervisor.start()
        return self

    def close(self) -> None:
        """Leave the ring. The last user stops the nodes, and temporary data is deleted.

        Closing a closed ring does nothing.
        """
        if self._finalizer is not None:
            if self._given_path is not None:
                self._finalize_unreferenced()
            self._finalizer.detach()
            _release(self._lease)  # a forked child leaves the parent's nodes and data alone
        elif self._lease is not None:
            self._lease.abandon()
        self._processes.clear()
        self._open_transport = self._lease = self._path = self._finalizer = None
        self._sides, self._is_partitioned = {}, False
        self._is_open, self._is_entered, self._was_closed = False, False, True

    def _finalize_unreferenced(self) -> None:
        """Finalize unreferenced rings on this path now, so that they do not count as users.

        A notebook creates one each time a cell runs, and its client holds it in a reference cycle.
        """
        if any(x is not self and x._path == self._path for x in list(_rings)):
            gc.collect()

    def _ensure_open(self) -> None:
        """Open the ring on first use. Raises RuntimeError if it was closed."""
        if self._is_open:
            return
        with self._opening:
            if self._path is None:  # otherwise this thread is already opening it
                if self._was_closed:
                    raise RuntimeError(NOT_OPEN)
                self.open()

    def _open(self) -> None:
        inherited = None if self._finalizer else self._lease
        if self._given_path is None:
            self._open_temporary()
        else:
            self._open_directory(self._given_path)
        if inherited is not None:
            inherited.abandon()
        self._await_ready([name for name in self._reachable() if name in self.nodes])

    def _hold(self, lease: RingLease, path: Path) -> None:
        """Keep a lease until the ring is closed or garbage-collected, or the process exits."""
        self._lease = lease
        self._supervisor = Supervisor(path, self._restart) if self._given_path else None
        _cleanups[lease] = partial(
            _leave, lease, path, self._processes, self._supervisor, os.getpid()
        )
        self._finalizer = weakref.finalize(self, _release, lease)
        self._finalizer.atexit = False  # `atexit` functions may still want to use the ring
        _release_at_exit(os.getpid())

    def _open_directory(self, path: Path) -> None:
        self._path = path
        make_directory(path)
        data_checks.check_is_not_a_store(path)
        self._hold(lease := RingLease(path), path)
        try:
            self._join_or_create(lease)
        except layout.InUse:
            lease.leave()  # retry, in case only unreferenced Ring objects were using it
            self._finalize_unreferenced()
            self._join_or_create(lease)

    def _create_temporary(self) -> None:
        self._temporary_path = path = temporary.create_directory(self._call_id)
        self._hold(lease := RingLease(path), path)
        lease.create()

    def _join_temporary(self) -> bool:
        """Become a user of the parent process's directory. Return False if it has none."""
        paths = [*temporary.parent_directories(self._call_id), self._temporary_path]
        for path in filter(None, paths):
            with suppress(FileNotFoundError), (lease := RingLease(path)).locked():
                if lease.join():
                    self._hold(lease, path)
                    self._temporary_path = path
                    return True
        return False

    def _open_temporary(self) -> None:
        is_owner = self._finalizer is not None or not self._join_temporary()
        if self._finalizer is None:
            self._create_temporary()
        assert self._lease is not None
        self._path, self._lease.is_owner = self._temporary_path, is_owner
        with self._lease.locked():
            if members(self.path):
                self._has_fixed_size = False  # another process may have added nodes
                self._reload_layout()
            else:
                self._lease.terminate_nodes()  # a worker may have died while it started them
                self._create(copied=False)

    @property
    def _key_file(self) -> str:
        """The clients' access key, or "" if the ring has no authentication."""
        file = self.path / access_keys.CLIENT_FILE
        return str(file) if self._options.get(layout.AUTH) else ""

    def _join_or_create(self, lease: RingLease) -> None:
        with lease.locked():
            access_keys.restore_modes(self.path)
            copied = copies.is_copy(self.path)
            if copied:
                copies.delete_runtime_files(self.path)
            if lease.join():
                self._join()
            else:
                lease.create()
                self._create(copied)

    def _stored_entries(self) -> list[NodeEntry]:
        """Return the nodes of the stored ring, after checking its settings, or of a new one."""
        entries = layout.initial_members(self._count, self._zones, self._site_sizes)
        saved = None if self._durability == "memory" else layout.read_saved(self.path)
        if saved is not None:
            if self._adopts_settings:
                self._adopt({name: saved[name] for name in ("n", "partitions")}, self._durability)
            entries = layout.load_layout(self.path, entries, self._options, self._has_fixed_size)
            data_checks.check_nodes(self.path, [entry.name for entry in entries])
        elif self._adopts_settings and data_checks.has_data(self.path, self._members):
            self._adopt({}, self._durability)  # `ring.json` is lost
        return entries

    def _create(self, copied: bool) -> None:
        entries = self._stored_entries()
        names = [entry.name for entry in entries]
        if self._durability != "memory" and not data_checks.has_data(self.path, names):
            creation.permit_new_ring(self.path, [x.name for x in entries if x.founder])
        self._set_auth(self._requested_auth is not False)
        if copied:
            access_keys.delete(self.path)  # they are the original's, and may have been published
        had_keys = self._had_keys()
        access_keys.correct_modes(self.path, keeps_keys=had_keys and bool(self._key_file))
        if copied:
            ports = iter(free_ports(2 * len(entries)))  # the original may still use its ports
            entries = [x._replace(client_port=next(ports), peer_port=next(ports)) for x in entries]
            fixed = map(self._setting, ("partitions", "n", "first_site"))
            copies.make_independent(self.path, entries, *fixed)
        self._prepare_keys(names, had_keys)
        copies.record_location(self.path)
        self._entries = {entry.name: entry for entry in entries}
        self._members = list(self._entries)
        self._launch_members()

    def _set_auth(self, has_auth: bool) -> None:
        self._options.pop(layout.AUTH, None)
        if has_auth:
            self._options[layout.AUTH] = True

    def _had_keys(self) -> bool:
        """Return whether the ring last ran with the access keys that are in its directory."""
        saved = None if self._durability == "memory" else layout.read_saved(self.path)
        has_file = (self.path / access_keys.NODES_FILE).exists()
        return has_file and (saved is None or layout.AUTH in saved)

    def _prepare_keys(self, names: list[str], had_keys: bool) -> None:
        """Give the stopped nodes access keys if they need them, and log a change of mode."""
        if not self._key_file:
            if had_keys:
                log.warning("the ring at %s no longer has access keys (auth=False)", self.path)
            return
        if not had_keys:
            access_keys.install(self.path, names)
            if data_checks.has_data(self.path, names):
                log.warning(GAINED_KEYS, self.path, self._key_file)
        access_keys.check(self.path)

    def _adopt(self, options: Mapping[str, Any], durability: str) -> None:
        self._options = layout.with_defaults(dict(options))
        self._durability, self._has_fixed_size = durability, False

    def _setting(self, name: str) -> Any:
        return self._options.get(name, layout.CORE_DEFAULTS[name])

    def _join(self) -> None:
        self._reload_layout()
        if not any(process.running for process in self._processes.values()):
            # All nodes have crashed. Restart them, since the other users need them too.
            self._entries = {name: self._entries[name] for name in self._members}
            self._launch_members()

    def _launch_members(self) -> None:
        for attempt in range(1, START_TRIES + 1):
            try:
                self._launch_all()
                break
            except PortTaken:
                # Another program took a port between the probe and the node's bind.
                for process in self._processes.values():
                    process.kill()
                self._entries = {
                    name: x._replace(client_port=0) for name, x in self._entries.items()
                }
                if attempt == START_TRIES:
                    raise
        self._publish_layout()

    # --- state shared with other users

    def _publish_layout(self) -> None:
        """Save the ring's layout for current and future users."""
        if self._durability != "memory":
            inside = [self._entries[name] for name in self._members]
            layout.save_layout(self.path, inside, self._options)
        assert self._lease is not None
        self._lease.publish(
            {
                "durability": self._durability,
                "options": self._options,
                "nodes": self._members,
                "places": [entry.to_json() for entry in self._entries.values()],
                "sides": self._sides,
                "cut": self._is_partitioned,
                "network": namespace("net"),
            }
        )

    def _reload_layout(self) -> None:
        """Load changes made by other users."""
        lease = self._lease
        running = None if lease is None or lease.is_removed else lease.read_if_changed()
        if running is None:
            return
        if not self._is_open:
            if self._adopts_settings:
                self._adopt(running["options"], running["durability"])
            has_auth = running["options"].get(layout.AUTH, False)
            self._set_auth(has_auth)
            count = self._count if self._has_fixed_size else len(running["nodes"])
            layout.adopt_first_site(self._options, running["options"])
            mine = {"nodes": count, "durability": self._durability, **self._options}
            mine[layout.AUTH] = has_auth if self._requested_auth is None else self._requested_auth
            layout.check_running(self.path, running, mine)
        for entry in [NodeEntry(*entry) for entry in running["places"]]:
            if self._entries.get(entry.name) != entry or entry.name not in self._processes:
                self._add_process(entry)
        self._members = running["nodes"]
        self._sides, self._is_partitioned = running["sides"], running["cut"]

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Hold the ring's lock, with an up-to-date view of its layout."""
        self._ensure_open()
        assert self._lease is not None
        if self._lease.is_removed:
            raise NodeFailed(self._displacement_text())
        with self._lease.locked():
            self._reload_layout()
            yield

    def _displacement_text(self) -> str:
        return (
            f"{self._path} was moved, replaced or deleted while the ring was open: close the ring "
            "in every process, and open it again"
        )

    # --- node processes

    def _launch(self, name: str, cold_start: int = 0) -> None:
        """Start a node's process. Only a node that is alone supports client caches."""
        access_keys.restore_modes(self.path)  # another pod may have mounted the volume meanwhile
        self._processes[name].launch(self._config_of(name), self.nodes == [name], cold_start)

    def _launch_all(self) -> None:
        self._processes.clear()
        ports = [port for x in self._entries.values() for port in (x.client_port, x.peer_port)]
        if not all(ports) or not are_free(ports):
            ports = free_ports(2 * len(self._entries))
        for entry in list(self._entries.values()):
            client_port, peer_port, *ports = ports
            self._add_process(entry._replace(client_port=client_port, peer_port=peer_port))
        # Only an initial member creates the secret file, which the other nodes need.
        has_secret = (self.path / copies.SECRET).exists()
        first = [name for name, entry in self._entries.items() if has_secret or entry.founder]
        cold_start = random.SystemRandom().randrange(1, 1 << 31)  # no node is running
        for names in (first, [name for name in self._entries if name not in first]):
            for name in names:
                self._launch(name, cold_start)
            for name in names:
                self._processes[name].await_serving()

    def _launch_one(self, entry: NodeEntry) -> None:
        for attempt in range(1, START_TRIES + 1):
            client_port, peer_port = free_ports(2)
            process = self._add_process(
                entry._replace(client_port=client_port, peer_port=peer_port)
            )
            self._launch(entry.name)
            try:
                return process.await_serving()
            except PortTaken:
                if attempt == START_TRIES:
                    raise
        return None

    def _restart(self, name: str) -> None:
        """Restart a crashed node, unless another user has dealt with it or the ring is closing."""
        lease, supervisor = self._lease, self._supervisor
        if lease is None or supervisor is None or supervisor.stopped or lease.is_removed:
            return
        with lease.locked():
            if supervisor.stopped:
                return
            process, directory = self._process(name), self.path / name
            if process.running or not has_crashed(directory):
                return
            log.warning("node %s crashed; restarting it (see %s)", name, directory / "node.log")
            self._launch(name)
            process.await_serving()
            if self._is_partitioned:
                self._apply_faults([name])

    def _discover(self) -> list[str]:
        """The members' current addresses, for a client that has found a node unreachable.

        Raises ConnectionFailed if the nodes will not return.
        """
        if self._lease is not None and self._lease.is_moved:
            raise ConnectionFailed(self._displacement_text())
        processes = list(self._processes.values())
        if not any(process.running for process in processes):
            for process in (x for x in processes if x.exit_code == REFUSED):
                raise ConnectionFailed(process.tail().rpartition("\n")[2])
        if self._supervisor is not None:
            self._supervisor.start()  # a uWSGI worker has no supervisor thread until now
        path = self._path or self._given_path
        return list(members(path).values()) if path else []

    def _apply_faults(self, names: list[str]) -> None:
        blocked = {name: self._blocked_at(name) for name in names}
        done = self._transport.faults(blocked, self._addresses(names), REQUEST_S)
        for name in names:
            if name not in done:
                raise NodeFailed(
                    f"{name} did not confirm the network partition within {REQUEST_S:g} s"
                )

    def _add_process(self, entry: NodeEntry) -> NodeProcess:
        client, peer = Address(HOST, entry.client_port), Address(HOST, entry.peer_port)
        if entry.name in self._processes:
            self._processes[entry.name].leave()
        self._entries[entry.name] = entry
        assert self._lease is not None
        process = NodeProcess(
            entry.name, self.path / entry.name, client, peer, self._lease.open_stdin
        )
        self._processes[entry.name] = process
        return process

    def _config_of(self, name: str) -> dict[str, Any]:
        """A node's configuration. Initial members list each other; later ones join by seeds."""
        sections: dict[str, Any] = layout.sections(self._durability, self._options)
        others = [self._processes[other] for other in self.nodes if other != name]
        if self._entries[name].founder or not others:  # a sole remaining node has the ring on disk
            sections["members"] = {
                entry.name: {
                    "client": f"{HOST}:{entry.client_port}",
                    "peer": f"{HOST}:{entry.peer_port}",
                    "zone": entry.zone,
                }
                for entry in self._entries.values()
                if entry.founder or entry.name == name
            }
        else:
            sections["node"]["zone"] = self._entries[name].zone
            sections["cluster"]["seeds"] = [str(process.peer) for process in others]
        return sections

    @property
    def path(self) -> Path:
        """The ring's directory."""
        self._ensure_open()
        if self._path is None:
            raise RuntimeError(NOT_OPEN)
        return self._path

    def _process(self, name: str) -> NodeProcess:
        self._ensure_open()
        self._reload_layout()
        if name not in self._processes:
            raise ValueError(f"no node {name!r}; this ring has {', '.join(self.nodes)}")
        return self._processes[name]

    def _reachable(self) -> list[str]:
        """The nodes that are running and not paused, including former members."""
        self._ensure_open()
        self._reload_layout()
        return [name for name, process in self._processes.items() if process.is_responsive]

    def _await_ready(self, names: list[str]) -> None:
        """Wait until `names` are synced, and they and their reachable peers see each other as up.

        The wait is bounded: a partition may be unable to sync while a peer is down, or may be
        large. It is extended while a whole ring rebuilds the Merkle trees that it needs to sync.
        Nodes that have left the ring are ignored, even if they still run.
        """
        names = [name for name in names if name in self.nodes]
        others = [name for name in self._reachable() if name in self.nodes]
        whole = len(others) == len(self.nodes) and not self._is_partitioned
        began = time.monotonic()
        deadline = began + (READY_S if whole else READY_DEGRADED_S)
        trees_left = float("inf")
        while not self._are_ready(names, others, statuses := self._query_status(others, 1.0)):
            unknown = sum(status.get("counting", 0) for status in statuses.values())
            if whole and len(statuses) == len(others) and 0 < unknown < trees_left:
                trees_left, deadline = unknown, time.monotonic() + READY_S
            departed = {x["node"] for x in self._member_reports() if x["status"] in DEPARTED}
            names, others = ([x for x in each if x not in departed] for each in (names, others))
            for name in names:
                self._process(name).check_alive()
            if time.monotonic() > deadline:
                if whole and names == others:
                    raise NodeFailed(f"the ring was not ready within {READY_S:g} s")
                return
            # Back off, because status requests slow down nodes that are starting.
            time.sleep(max(0.02, min(0.5, (time.monotonic() - began) / 10)))

    def _are_ready(self, names: list[str], others: list[str], statuses: dict[str, Any]) -> bool:
        if not self._is_open and all(statuses.get(x, {}).get("awaits_ring") for x in self.nodes):
            self._check_has_ring()
        for name in names:
            mine = statuses.get(name)
            if mine is None or not mine["ready"]:
                return False
            for other in others:
                if other == name or other in self._blocked_at(name):
                    continue
                theirs = statuses.get(other, {"peers": {}})
                if not mine["peers"].get(other) == theirs["peers"].get(name) == "up":
                    return False
        return True

    def _check_has_ring(self) -> None:
        """Raise ConfigurationError if every node has started with an empty store and no permit."""
        views = self._transport.status(self._addresses(self.nodes), reports.MEMBERS, REQUEST_S)
        known = {member["status"] for view in views.values() for member in view["members"]}
        if len(views) == len(self.nodes) and known <= {"out"}:
            raise creation.lost_ring_error(self.path)

    def _blocked_at(self, name: str) -> list[str]:
        """The nodes that the network partition separates from `name`."""
        side = self._sides.get
        return [other for other in self._processes if side(other, -1) != side(name, -1)]

    @property
    def _transport(self) -> AdminTransport:
        self._ensure_open()
        if self._path is None:
            raise RuntimeError(NOT_OPEN)
        if self._open_transport is None:
            self._open_transport = AdminTransport(read_key(self._key_file))
        return self._open_transport

    def _addresses(self, names: Iterable[str]) -> dict[str, Address]:
        return {name: self._process(name).client for name in names}

    def _query_status(self, names: list[str], timeout: float) -> dict[str, dict[str, Any]]:
        return self._transport.status(self._addresses(names), "status", timeout)

    def _member_reports(self) -> list[reports.Member]:
        """What each running member reports about every node that it knows."""
        running = self._addresses(name for name in self._reachable() if name in self.nodes)
        views = self._transport.status(running, reports.MEMBERS, 1.0)
        return [member for view in views.values() for member in view.get("members", [])]

    def __repr__(self) -> str:
        return f"<Ring {', '.join(self._members)}{'' if self._path else ' (closed)'}>"

    # --- forks ------------------------------------------------------------------------------------

    def _forked(self) -> None:
        """Reset state in a forked child, which did not start the nodes and is not yet a user."""
        self._opening = threading.RLock()  # another thread of the parent may have held it
        for process in self._processes.values():
            process.forget()
        if self._lease is not None:
            self._lease.forked()
        if self._finalizer is not None and (self._given_path is not None or self._path is None):
            self._finalizer.detach()
            _cleanups.pop(self._lease, None)
            self._path = self._finalizer = self._supervisor = self._open_transport = None
            self._processes = {}
            self._is_open = self._is_entered = False


def _leave(
    lease: RingLease,
    path: Path,
    processes: Mapping[str, NodeProcess],
    supervisor: Supervisor | None,
    opened_by: int,
) -> None:
    """Stop using the ring, and stop its nodes if this is the last user."""
    if supervisor is not None:
        supervisor.stop()
    if os.getpid() != opened_by:
        for process in processes.values():
            process.forget()
        return
    is_last = lease.is_owner
    try:
        if not lease.is_removed:
            with lease.locked(LEAVE_S):
                if is_last := lease.is_last:
                    lease.leave()  # EOF also stops nodes that cannot be signalled from here
                    lease.stop_nodes()
                    for process in processes.values():
                        process.await_end()
        elif lease.is_last:
            for process in processes.values():
                process.stop_child()
    except NodeFailed, OSError:
        pass  # the lock is held or not accessible; the nodes stop when the last user leaves
    finally:
        for process in processes.values():
            process.leave()
        lease.leave()
    if supervisor is None and is_last:  # a temporary ring
        shutil.rmtree(path, ignore_errors=True)


_rings: weakref.WeakSet[RingLifecycle] = weakref.WeakSet()
# The cleanup of each open ring. `weakref.finalize` alone stops working partway through `atexit`.
_cleanups: dict[RingLease | None, Callable[[], None]] = {}


def _release(lease: RingLease | None) -> None:
    if (leave := _cleanups.pop(lease, None)) is not None:
        leave()


def _release_all() -> None:
    for lease in reversed(list(_cleanups)):
        _release(lease)


@cache
def _release_at_exit(pid: int) -> None:
    """Register the final cleanup, once per process."""
    after_atexit(_release_all)


def _after_fork() -> None:
    for ring in list(_rings):
        ring._forked()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
