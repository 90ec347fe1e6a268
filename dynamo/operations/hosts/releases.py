"""The order of releases, and the name of this package."""

from __future__ import annotations

from packaging.version import InvalidVersion, Version

from dynamo.core.version import OLDEST_SUPPORTED
from dynamo.operations.hosts.model import HostRefused


def release_order(version: str) -> Version:
    """Return the sort key of a version. A local version is a build of its release."""
    try:
        return Version(Version(version).public)
    except InvalidVersion:
        raise HostRefused(f"{version!r} is not a valid version", code="invalid_request") from None


def refuses_old_nodes(version: str) -> bool:
    """Whether a release is later than the oldest supported one, which works with older nodes."""
    return release_order(version).release[:2] > Version(OLDEST_SUPPORTED).release[:2]


def is_dynamo(package: str) -> bool:
    """Whether a normalized name is that of this package."""
    return package in ("dynamo", "dynamo-ring")
