"""A whole ring on this machine: `ring = dynamo.local(nodes=3)`, in a with block or without.

Every node is a real process on loopback ports of its own, with its configuration, log and data
under `path/<name>`, so that what is tried here is what runs elsewhere: kill -9, SIGSTOP, restarts
from disk. Partitions are made by the nodes themselves, which drop each other's frames, and need no
root.

No process stays behind: the nodes stop with the last process that uses them, however that went. See
`life`; this module has what can be done to a ring while it runs.

The ring may grow and shrink: `add_node` starts one more process, `change` gives it arcs, `leave`
and `remove` take them away again.

Timing is quicker than a node's defaults, so that tests and demonstrations need not wait;
`shape.LOCAL` has the values. They leave room for a busy machine with two cores, where a
process may not run for a few hundred milliseconds.
"""

from __future__ import annotations

import time
import weakref
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dynamo.embedded.life import ASK_S as ASK_S
from dynamo.embedded.life import Life
from dynamo.embedded.processes import NodeFailed, NodeProcess
from dynamo.embedded.ringchange import Changing
from dynamo.embedded.shape import Place

if TYPE_CHECKING:
    from dynamo.client.api.aio import AsyncClient
    from dynamo.client.api.blocking import Client
    from dynamo.client.drivers.asyncio_driver import AsyncCore
    from dynamo.client.drivers.thread_driver import Core

CHANGE_S = 120.0
NOTICED_S = 10.0  # within which the others notice that a process has ended


# `kv = dynamo.local(path="data").client()`: nothing but the client, or its buckets, holds the ring.
_used_by: weakref.WeakKeyDictionary[object, Ring] = weakref.WeakKeyDictionary()


def local(
    nodes: int | None = None,
    path: str | Path | None = None,
    durability: str = "fsync",
    zones: Sequence[str] = (),
    **node_options: Any,
) -> Ring:
    """A ring of `nodes` processes named n1, n2, ...; started by the first use, or a with block.

    Without `nodes` it has as many as the ring at `path`, and a new one has 3.

    `path`: where everything is kept, to be opened again later. Who opens a path that is in use
    joins the ring there, and its nodes end with the last user. None: a temporary directory, private
    to this process and removed in the end. `durability`: "fsync", "interval" or "memory". `zones`:
    those of the nodes, in turn. `node_options`: any knob of `dynamo.core.config.Config` (n, r, w,
    partitions, value_bytes_max, ...), and interval_ms, requests_per_s, log, log_level. Raises
    ConfigurationError for what cannot work, NodeFailed if a node does not start.
    """
    return Ring(nodes, path, durability, node_options, zones)


class Ring(Life):
    """The nodes of one `local`. A context manager; every method returns when it is done.

    Each may be called without a with block: the first one opens the ring.
    """

    # --- addresses and clients --------------------------------------------------------------------

    @property
    def url(self) -> str:
        """All nodes, as `dynamo.connect` takes them."""
        self._use()
        addresses = [str(self._process(name).client) for name in self.nodes]
        return f"dynamo://{','.join(addresses)}"

    def url_of(self, name: str) -> str:
        """One node, as a seed."""
        return f"dynamo://{self._process(name).client}"

    def client(self, via: str | None = None, **options: Any) -> Client:
        """A blocking client; with `via` it talks to that node only."""
        from dynamo.client.api.blocking import connect

        client = connect(self._client_url(via, options), **options)
        self._adopt(client._core, via)
        return client

    def async_client(self, via: str | None = None, **options: Any) -> AsyncClient:
        """An asyncio client; with `via` it talks to that node only."""
        from dynamo.client.api.aio import connect_async

        client = connect_async(self._client_url(via, options), **options)
        self._adopt(client._core, via)
        return client

    def _adopt(self, core: Core | AsyncCore, via: str | None) -> None:
        _used_by[core] = self
        if via is None:
            core.discover_with(self._discover)

    def _client_url(self, via: str | None, options: dict[str, Any]) -> str:
        options.setdefault("key", "")  # DYNAMO_KEY is of another ring: this one has no keys
        if via is None:
            return self.url
        options["via"] = str(self._process(via).client)
        return self.url_of(via)

    # --- one node ---------------------------------------------------------------------------------

    def kill(self, name: str) -> None:
        """kill -9. Nothing happens if it is not running."""
        self._keep_down(name).kill()

    def stop(self, name: str) -> None:
        """SIGTERM; returns once it has ended cleanly, raises NodeFailed if it did not."""
        process = self._keep_down(name)
        if process.running:
            process.terminate()
            process.await_end()
            if process.exit_code != 0:
                raise NodeFailed(f"{name} ended with exit code {process.exit_code}", process)

    def _keep_down(self, name: str) -> NodeProcess:
        with self._changing():  # waits for an automatic restart that is in progress
            process = self._process(name)
            process.keep_down()
        return process

    def start(self, name: str) -> None:
        """Start a node that was killed or stopped; a paused one is resumed."""
        with self._changing():
            process = self._process(name)
            runs = process.running
            if not runs:
                process.launch(self._config_of(name))
        if runs:
            return self.resume(name)
        process.await_serving()
        self._apply_faults([name])
        return self._await_ready([name])

    def pause(self, name: str) -> None:
        """SIGSTOP: it keeps its connections and does nothing."""
        self._running(name).pause()

    def resume(self, name: str) -> None:
        """SIGCONT. Nothing else happens if it was not paused."""
        process = self._running(name)
        if process.paused:
            process.resume()
            self._apply_faults([name])
            self._await_ready([name])

    def _running(self, name: str) -> NodeProcess:
        process = self._process(name)
        if not process.running:
            raise NodeFailed(f"{name} is not running: start it first", process)
        return process

    # --- partitions -------------------------------------------------------------------------------

    def partition(self, *sets: Iterable[str]) -> None:
        """Cut the ring into `sets`: no message passes between them from now on.

        Nodes that are not named form one further group. Replaces an earlier partition. Nodes that
        are down or paused are cut off when they come back.
        """
        side_of: dict[str, int] = {}
        for number, names in enumerate(sets):
            for name in [names] if isinstance(names, str) else names:
                self._process(name)
                if side_of.setdefault(name, number) != number:
                    raise ValueError(f"{name} is in two sets of the partition")
        self._set_sides(side_of, True)

    def heal(self) -> None:
        """End the partition."""
        self._set_sides({}, False)

    def _set_sides(self, side_of: dict[str, int], cut: bool) -> None:
        with self._changing():
            self._sides, self._cut = side_of, cut
            self._remember()
        self._apply_faults(self._reachable())

    # --- the ring grows and shrinks ---------------------------------------------------------------

    def add_node(self, name: str | None = None, zone: str = "") -> str:
        """Start one more process, known to the ring and owning nothing yet; its name.

        `change([{"verb": "join", "node": name}])` gives it its share.
        """
        with self._changing():
            # Names of nodes that have left are never used again, and their directories stay.
            kept = [] if self._durability == "memory" else [x.name for x in self.path.iterdir()]
            taken = [*self._processes, *self.nodes, *kept]
            name = name or next(x for x in map("n{}".format, range(1, 10_000)) if x not in taken)
            if name in taken:
                raise ValueError(f"there is a node {name!r} already")
            self._launch_one(Place(name, zone, False))
            self.nodes.append(name)
            self._remember()
        self._apply_faults(self._reachable() if self._cut else [])
        self._await_ready([name])
        return name

    def change(
        self, changes: Iterable[Mapping[str, Any]], timeout: float = CHANGE_S
    ) -> dict[str, Any]:
        """Stage, plan and commit `changes`, and wait until they are carried out; the plan.

        A change is what `dynamo cluster` stages: {"verb": "join", "node": "n4"}, and "leave",
        "remove", "replace", "reweight" with what belongs to them. Raises ChangeFailed.
        """
        listed = list(changes)
        removed = [change["node"] for change in listed if change["verb"] == "remove"]
        deciding = self._deciding(removed)
        dead = [change["node"] for change in listed if change["verb"] in ("remove", "replace")]
        self._await_noticed([name for name in dead if name not in self._reachable()], deciding)
        changing = Changing(self._asking, self._addresses(deciding), timeout)
        task, plan = changing.commit(listed)
        try:
            changing.await_done(task)
        finally:
            for name in changing.gone():
                self._let_go(name)
        return plan

    def _await_noticed(self, dead: list[str], deciding: list[str]) -> None:
        """Wait until nodes that decide know that these have ended: what can be done depends on it.

        `remove` right after `kill` would else be refused now and then, as the node "answers".
        """
        deadline = time.monotonic() + NOTICED_S
        while dead and time.monotonic() < deadline:
            answers = self._ask_status(deciding, 1.0).values()
            if not any(answer["peers"].get(name) == "up" for answer in answers for name in dead):
                return
            time.sleep(0.05)

    def leave(self, *names: str, timeout: float = CHANGE_S) -> None:
        """Let live nodes hand over what they own, and stop them."""
        self.change([{"verb": "leave", "node": name} for name in names], timeout)
        for name in names:
            self._let_go(name)
            self.stop(name)

    def remove(
        self, *names: str, force: bool = False, discard: bool = False, timeout: float = CHANGE_S
    ) -> None:
        """Give up dead nodes; the others make new copies of what they owned.

        They can be started again, to be told that they are out.
        """
        how = {"force": force, "discard": discard}
        self.change([{"verb": "remove", "node": name, **how} for name in names], timeout)
        for name in names:
            self._let_go(name)

    def _let_go(self, name: str) -> None:
        with self._changing():
            if name in self.nodes:
                self.nodes.remove(name)
                self._remember()

    def _deciding(self, without: Iterable[str]) -> list[str]:
        """Whom to tell of a change: of a ring that is cut, the largest side that answers."""
        found = [name for name in self._reachable() if name in self.nodes and name not in without]
        sides = Counter(self._sides.get(name, -1) for name in found)
        largest = max(sides, key=lambda side: sides[side], default=-1)
        return [name for name in found if self._sides.get(name, -1) == largest]

    # --- what is going on -------------------------------------------------------------------------

    def wait_converged(self, timeout: float = 30.0) -> None:
        """Until all hints are delivered and all owners of every arc hold equal clocks.

        Covers what was acknowledged before the call. Raises `dynamo.NotConverged` with the arcs
        and nodes that kept it from ending, nodes that are down or paused among them.
        """
        with self.client() as kv:
            kv.wait_converged(timeout)

    def status(self) -> dict[str, Any]:
        """{"cluster", "nodes": [{"name", "address", "state"}], "hints", "ring": {...}}.

        A node's state is what most of the nodes that answer say of it: up, suspect or down.
        """
        answers = self._ask_status(self._reachable(), 1.0)
        first = next(iter(answers.values()), None)
        return {
            "cluster": first["cluster"] if first else "local",
            "nodes": [
                {
                    "name": name,
                    "address": str(self._process(name).client),
                    "state": _opinion(name, answers),
                }
                for name in self.nodes
            ],
            "hints": sum(sum(answer["hints"].values()) for answer in answers.values()),
            "ring": first["ring"] if first else {},
        }


def _opinion(name: str, answers: dict[str, dict[str, Any]]) -> str:
    votes = Counter(answer["peers"][name] for answer in answers.values() if name in answer["peers"])
    if not votes:
        return "up" if name in answers else "down"
    return max(("up", "suspect", "down"), key=lambda state: votes[state])
