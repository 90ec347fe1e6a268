"""A program that imports the modules of a node once, and forks a node for each request.

    python fork_server.py SOCKET dynamo node start

`SOCKET` is a file descriptor. The other arguments appear in the command line of each node, where
`dynamo node stop` looks for them. `forked_nodes` is the client.
"""

import contextlib
import fcntl
import gc
import importlib
import json
import os
import runpy
import socket
import sys

MESSAGE_BYTES_MAX = 1 << 20
DESCRIPTORS_MAX = 32
MODULES = (
    *("dynamo.cli.main", "dynamo.cli.group", "dynamo.cli.nodes.node", "dynamo.server.main"),
    *("dynamo.storage.rocks", "dynamo.storage.sqlite.store"),
)


def serve(connection: socket.socket) -> None:
    """Return in each new node. The server itself exits when the connection closes."""
    while True:
        message, descriptors, _, _ = socket.recv_fds(connection, MESSAGE_BYTES_MAX, DESCRIPTORS_MAX)
        if not message:
            os._exit(0)
        if (intermediate := os.fork()) == 0:
            # When the intermediate process exits, the node becomes a child of the client.
            if os.fork():
                os._exit(0)
            set_up(json.loads(message), descriptors, connection)
            return
        for descriptor in descriptors:
            os.close(descriptor)
        os.waitpid(intermediate, 0)
        connection.send(b"0")


def set_up(request: dict, received: list[int], connection: socket.socket) -> None:
    """Give this process the state that `subprocess.Popen` gives to a new interpreter."""
    if request["start_new_session"]:
        os.setsid()
    elif request["process_group"] >= 0:
        os.setpgid(0, request["process_group"])
    connection.send(str(os.getpid()).encode())
    connection.close()
    targets = request["descriptors"]
    copies = [fcntl.fcntl(x, fcntl.F_DUPFD, max(*targets, *received) + 1) for x in received]
    for descriptor in received:
        os.close(descriptor)
    for copy, target in zip(copies, targets, strict=True):
        os.dup2(copy, target)
        os.close(copy)
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["env"])
    sys.argv[1:] = request["arguments"]


def fill_caches() -> None:
    """Compute what is the same in every node, and takes a fifth of its startup."""
    from dynamo.core.base import frames, messages
    from dynamo.server.monitoring.metrics import build_fingerprint

    build_fingerprint()
    for kinds in (messages.FROM_PEER, messages.FROM_CLIENT):
        frames._decoders_of(kinds)


def main() -> None:
    connection = socket.socket(fileno=int(sys.argv[1]))
    if not sys.flags.safe_path:
        sys.path[0] = os.getcwd()  # as with `python -m`
    for name in MODULES:
        with contextlib.suppress(ImportError):  # in earlier releases, or without RocksDB
            importlib.import_module(name)
    with contextlib.suppress(ImportError, AttributeError):
        fill_caches()
    gc.collect()
    gc.freeze()
    serve(connection)
    runpy.run_module("dynamo", run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
