"""Monitor and change a running ring from Python.

    import dynamo.admin

    with dynamo.admin.connect("dynamo://db1:7001") as admin:
        for node in admin.status().nodes:
            print(node.name, node.state)
        admin.leave("n4")
        admin.commit(admin.plan(), wait=600)
        assert admin.health(wait=60).ok

See help(dynamo.admin.AdminClient) for the methods, and `dynamo docs admin` for the manual. Only the
names in `__all__` are public. The modules are internal, and are shared by the command line and the
web console. They never print, prompt or exit.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from dynamo.admin.buckets import BucketInfo
    from dynamo.admin.client import AdminClient, connect
    from dynamo.admin.errors import AdminError, Refused, TaskEnded, Unfinished, Unhealthy
    from dynamo.admin.health.availability import AvailabilityReport, BucketAvailability
    from dynamo.admin.health.report import HealthFinding, HealthReport
    from dynamo.admin.operations import ChangePlan, ChangeTask, RepairResult
    from dynamo.admin.progress import ProgressReport
    from dynamo.admin.site_lag import SiteLag
    from dynamo.admin.status import NodeStatus, RingStatus, SiteStatus

__all__ = [
    "AdminClient",
    "AdminError",
    "AvailabilityReport",
    "BucketAvailability",
    "BucketInfo",
    "ChangePlan",
    "ChangeTask",
    "HealthFinding",
    "HealthReport",
    "NodeStatus",
    "ProgressReport",
    "Refused",
    "RepairResult",
    "RingStatus",
    "SiteLag",
    "SiteStatus",
    "TaskEnded",
    "Unfinished",
    "Unhealthy",
    "connect",
]

# Imported on first use, because every command imports this package.
_MODULES = {
    "buckets": ("BucketInfo",),
    "client": ("AdminClient", "connect"),
    "errors": ("AdminError", "Refused", "TaskEnded", "Unfinished", "Unhealthy"),
    "health.availability": ("AvailabilityReport", "BucketAvailability"),
    "health.report": ("HealthFinding", "HealthReport"),
    "operations": ("ChangePlan", "ChangeTask", "RepairResult"),
    "progress": ("ProgressReport",),
    "site_lag": ("SiteLag",),
    "status": ("NodeStatus", "RingStatus", "SiteStatus"),
}


if not TYPE_CHECKING:  # type checkers must report unknown names

    def __getattr__(name: str) -> Any:
        for module, names in _MODULES.items():
            if name in names:
                return getattr(import_module(f"{__name__}.{module}"), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted(__all__)
