"""The same application keeps every acknowledged update under each host on the client's page."""

import os
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec

import pytest

import dynamo
from tests.support import ROOT

for package in ("celery", "eventlet", "gevent", "uvloop"):
    if not find_spec(package):
        pytest.skip("needs the test-thorough extra", allow_module_level=True)

pytestmark = [pytest.mark.net, pytest.mark.heavy]

APP = "tests.support.applications.host_app"
JOBS = 30  # in each of the rounds before, during and after the stall
STALL_S = 1.0
GUNICORN = f"gunicorn {APP}:wsgi --bind fd://{{fd}} --workers 2 --log-level warning"
CELERY = f"celery --app {APP}:celery worker --without-gossip --without-mingle --without-heartbeat"
HOSTS = {
    "gunicorn sync": GUNICORN,
    "gunicorn sync preload": f"{GUNICORN} --preload",
    "gunicorn threads": f"{GUNICORN} --threads 8",
    "gunicorn threads preload": f"{GUNICORN} --threads 8 --preload",
    "gunicorn gevent": f"{GUNICORN} --worker-class gevent",
    "gunicorn gevent preload": f"{GUNICORN} --worker-class gevent --preload",
    "celery prefork": f"{CELERY} --pool prefork --concurrency 4",
    "celery gevent": f"{CELERY} --pool gevent --concurrency 16",
    "celery eventlet": f"{CELERY} --pool eventlet --concurrency 16",
    "uvicorn uvloop": f"uvicorn {APP}:asgi --fd {{fd}} --loop uvloop --lifespan off",
}


@contextmanager
def running(command, environment, folder):
    """Start a host, and yield a function that submits a job to it without waiting."""
    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))

        def request(item):
            connection = stack.enter_context(socket.create_connection(listener.getsockname()))
            connection.sendall(b"GET /?%d HTTP/1.0\r\n\r\n" % item)
            connection.shutdown(socket.SHUT_WR)  # otherwise gunicorn waits before it closes

        def enqueue(item):
            queue.send_task("add", [item])
            for message in (folder / "sent").iterdir():  # the worker must not see a partial file
                message.rename(folder / "queue" / message.name)

        if is_celery := command.startswith("celery"):
            from tests.support.applications.task_queue import task_queue

            for name in "queue", "sent":
                (folder / name).mkdir()
            environment["QUEUE"] = str(folder / "queue")
            queue = stack.enter_context(task_queue(str(folder / "sent")))
        host = subprocess.Popen(
            [sys.executable, "-m", *command.format(fd=listener.fileno()).split()],
            cwd=ROOT,
            env=os.environ | environment,
            pass_fds=[listener.fileno()],
        )
        try:
            yield enqueue if is_celery else request
        finally:
            stack.close()
            host.terminate()
            host.wait()


def await_outcomes(path, count):
    until = time.monotonic() + 60
    while len(lines := path.read_text().splitlines()) < count:
        assert time.monotonic() < until, f"{len(lines)} of {count} jobs have finished"
        time.sleep(0.05)
    return dict(line.split(" ", 1) for line in lines)


@pytest.mark.parametrize("host", HOSTS)
def test_concurrent_updates_survive_while_a_node_stalls(host, tmp_path):
    outcomes = tmp_path / "outcomes"
    outcomes.touch()
    with dynamo.local(nodes=3, partitions=16) as ring, ring.client(timeout=10) as kv:
        primary = kv.put("cart", [], explain=True).trace.coordinator
        environment = {"DYNAMO_URL": ring.url, "OUTCOMES": str(outcomes), "HOME": str(tmp_path)}
        with running(HOSTS[host], environment, tmp_path) as submit:
            for first, stalls in (0, False), (JOBS, True), (2 * JOBS, False):
                if stalls:
                    ring.pause(primary)
                for item in range(first, first + JOBS):
                    submit(item)
                if stalls:
                    time.sleep(STALL_S)
                    ring.resume(primary)
                results = await_outcomes(outcomes, first + JOBS)
        assert results == {str(item): "ok" for item in range(3 * JOBS)}
        ring.wait_converged()
        assert sorted(kv.get("cart", merge=dynamo.merge.union)) == list(range(3 * JOBS))
        assert kv.counter("added").value == 3 * JOBS
