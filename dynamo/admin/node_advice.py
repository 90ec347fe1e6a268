"""Advice on starting and stopping nodes that fits how each one runs (see `net/launch`).

`dynamo node start` would run a service's node as the wrong user and outside its unit, so it is
advised only for a node that is known to run by hand.
"""

from __future__ import annotations

from collections.abc import Mapping

from dynamo.admin import suggest
from dynamo.client.formatting import join_words
from dynamo.net.launch import CONTAINER, KUBERNETES, MANUAL, PROGRAM, SYSTEMD, Launch

# RESTART is for a hung process, and RETIRE stops a node that must not start again.
START, STOP, RESTART, RETIRE = "start", "stop", "restart", "retire"
NODES_SHOWN = 3

_SYSTEMCTL = {START: "start", STOP: "stop", RESTART: "restart", RETIRE: "disable --now"}
_VERBS = {START: "start", STOP: "stop", RESTART: "kill and restart", RETIRE: "stop"}


def node_advice(action: str, name: str, launch: Launch, host: str = "") -> str:
    """Return a clause that says how to carry out an action. `host` is "" for this machine."""
    is_local = host in ("", "localhost", "[::1]") or host.startswith("127.")
    where, verb = "" if is_local else f"on {suggest.shell_word(host)}, ", _VERBS[action]
    if command := node_command(action, launch):
        must_kill = action == RESTART and launch.manager == MANUAL
        kill = f"kill the process of {name} and " if must_kill else ""
        user = f" as {suggest.shell_word(launch.user)}" if launch.user else ""
        if launch.variables and action in (START, RESTART) and not launch.unit:
            names = join_words(map(suggest.shell_word, launch.variables))
            where += f"with {names} set as before, "
        return f"{where}{kill}run {command}{user}"
    hostname = suggest.shell_word(launch.hostname or name)
    if launch.manager == KUBERNETES:
        namespace = launch.namespace and f" --namespace {suggest.shell_word(launch.namespace)}"
        pod = f"pod {hostname}{namespace}"
        return {
            START: f"let Kubernetes start {name}, and if it does not, see kubectl describe {pod}",
            RETIRE: f"scale down the StatefulSet to remove the pod {hostname}",
        }.get(action, f"run kubectl delete {pod}, which Kubernetes then starts again")
    if launch.manager == CONTAINER:
        verb = "stop and remove" if action == RETIRE else verb
        return f"{verb} the container of {name} (host name {hostname})"
    if launch.manager == PROGRAM:
        return f"{verb} {name} from the program that runs it"
    manual = "start" if action in (START, RESTART) else "stop"
    return (
        f"{where}{verb} {name} with the service manager or container runtime in use (such as "
        f"systemctl {_SYSTEMCTL[action]} dynamo@NODE), or only if there is none, with dynamo node "
        f"{manual} -c FILE"
    )


def node_command(action: str, launch: Launch) -> str:
    """Return the command for an action on the node's machine, or "" if there is none."""
    is_manual = launch.manager == MANUAL and bool(launch.config)
    if is_manual and action in (STOP, RETIRE):
        return suggest.command("node stop", c=launch.config)
    if launch.manager in (SYSTEMD, MANUAL) and launch.unit:
        systemctl = "systemctl --user" if launch.user else "systemctl"
        unit = suggest.shell_word(launch.unit)
        return suggest.unbroken(f"{systemctl} {_SYSTEMCTL[action]} {unit}")
    if not is_manual:
        return ""
    return suggest.command(
        "node start",
        c=launch.config,
        join=launch.join,
        insecure=launch.insecure,
        open_metrics=launch.open_metrics,
    )


def next_step(action: str, name: str, launch: Launch) -> str:
    """Return the text after "Next:" for a node on this machine: a command, if there is one."""
    return node_command(action, launch) or node_advice(action, name, launch)


def nodes_advice(action: str, launches: Mapping[str, Launch], hosts: Mapping[str, str]) -> str:
    """Like `node_advice`, for several nodes by name."""
    known = [name for name, launch in launches.items() if launch.manager or len(launches) == 1]
    clauses = [node_advice(action, x, launches[x], hosts.get(x, "")) for x in known[:NODES_SHOWN]]
    if others := known[NODES_SHOWN:]:
        clauses.append(f"likewise for {join_words(others)}")
    if unknown := [name for name in launches if name not in known]:
        clauses.append(node_advice(action, join_words(unknown), Launch()))
    return "; ".join(clauses)
