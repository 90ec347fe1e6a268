"""The order of releases, as in PEP 440."""

from __future__ import annotations

import re
from math import inf

from dynamo.hosts.model import HostRefused

_VERSION = re.compile(
    r"(?:(?P<epoch>\d+)!)?(?P<release>\d+(?:\.\d+)*)(?:(?P<phase>a|b|rc)(?P<pre>\d+))?"
    r"(?:\.post(?P<post>\d+))?(?:\.dev(?P<dev>\d+))?(?:\+[a-z0-9._]+)?"
)
_PHASES = ("a", "b", "rc")


def release_order(version: str) -> tuple[int, tuple[int, ...], tuple[float, int], int, float]:
    """Return the sort key of a normalized version. A local version is a build of its release."""
    parts = _VERSION.fullmatch(version)
    if parts is None:
        raise HostRefused(f"{version!r} is not a valid version", code="invalid_request")
    release = [int(number) for number in parts["release"].split(".")]
    while release and not release[-1]:
        release.pop()
    if parts["phase"]:
        pre: tuple[float, int] = _PHASES.index(parts["phase"]), int(parts["pre"])
    else:
        pre = (-inf if parts["dev"] and not parts["post"] else inf), 0
    dev = int(parts["dev"]) if parts["dev"] else inf
    return int(parts["epoch"] or 0), tuple(release), pre, int(parts["post"] or -1), dev


def normalized_name(package: str) -> str:
    """Return a package's name in the form that pip compares."""
    return re.sub(r"[-_.]+", "-", package).lower()


def is_dynamo(package: str) -> bool:
    """Whether a normalized name is that of this package, in any release."""
    return package in ("dynamo", "dynamo-ring")
