"""A console over scripted replies, for rings that are too large to start in a test."""

import math
import time
from contextlib import contextmanager

from dynamo.admin import connect
from dynamo.frontends.asgi.serving import LOOPBACK, listen
from dynamo.frontends.console.app import serve_console
from dynamo.frontends.console.monitor import Monitor
from tests.support.fakes.admin_ring import AdminFakeRing


def metrics(ok=0, failed=0, slow=0, started=1):
    """A node's metrics. `slow` of the requests took 100 to 200 ms, and the others up to 2 ms."""
    total = ok + failed
    latency = [["0.002", total - slow], ["0.1", total - slow], ["0.2", total], ["+Inf", total]]
    families = {
        "dynamo_requests": [[{"outcome": "ok"}, ok], [{"outcome": "timed_out"}, failed]],
        "dynamo_request_duration_seconds": [[{}, latency, 0]],
        "dynamo_oldest_unverified_arc_age_seconds": [[{}, 7]],
        "dynamo_disk_free_bytes": [[{}, 75]],
        "dynamo_disk_size_bytes": [[{}, 100]],
        "process_start_time_seconds": [[{}, started]],
    }
    return {"metrics": [(name, "", "", samples) for name, samples in families.items()]}


class LargeFakeRing(AdminFakeRing):
    """A ring whose last node is down, and whose first node is leaving."""

    def __init__(self, count: int, name: str = "n{}") -> None:
        super().__init__({name.format(i + 1): f"zone-{i % 3}" for i in range(count)}, (), 1024)
        first, second, *_, last = self.nodes
        self.nodes[last].state = "down"
        self._do_stage({"verb": "leave", "node": first})
        self._do_commit({"plan": self.plan_id})
        copy = {"what": "copy", "arc": 17, "from": [first], "to": second, "phase": 1, "why": ""}
        copy["stalled"] = False
        self.transfers[second] = [copy | {"rows": 1200, "bytes": 1 << 20, "since_ms": 4000}]

    def status(self, nodes, what, timeout, enough=0):
        return super().status(nodes, what, timeout) if hasattr(self, f"_{what}") else {}

    def _status(self, name):
        links = {peer: [2, 1, 30, 0, 0, 1] for peer in self.nodes if peer != name}
        return super()._status(name) | {"links": links}

    def _metrics(self, name):
        now_s, rate = time.time(), self.nodes[name].port - 6900
        return metrics(ok=int(rate * (now_s + 30 * math.sin(now_s / 200))))


def admin_of(ring: AdminFakeRing):
    """Return an admin client whose requests go to a fake ring."""
    admin = connect(f"dynamo://{LOOPBACK}:7001")
    admin._connection._transport = ring
    return admin


@contextmanager
def console_of(ring: AdminFakeRing, interval_s: float = 1.0):
    """Yield the link of a console that runs in this process."""
    monitor = Monitor(admin_of(ring), interval_s)
    with monitor, serve_console(monitor, listen(LOOPBACK, 0)) as link:
        yield link
