"""A ring of real nodes in which all traffic between the sites passes through a `Link`."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import dynamo
from bench.sites.link import HOST, Link
from dynamo.embedded.layout import NodeEntry
from dynamo.embedded.processes import NodeProcess
from dynamo.embedded.ring import LocalRing

FIRST, SECOND = "eu", "us"
PRELOAD = Path(__file__).resolve().parent / "preload"


class DistantSites(LocalRing):
    """Starts as the site FIRST. Nodes from `add_node(site=SECOND)` are behind `link`."""

    def __init__(self, link: Link, nodes: int, durability: str, options: dict[str, Any]) -> None:
        super().__init__(None, None, durability, options | {"auth": False}, sites={FIRST: nodes})
        self.link = link

    def _add_process(self, entry: NodeEntry) -> NodeProcess:
        process = super()._add_process(entry)
        self.link.send(f"open {entry.peer_port} {self._direction(entry)}")
        for other in self._entries.values():
            if other.name != entry.name and self._is_distant(entry, other):
                self._route(entry, other)
                self._route(other, entry)
        return process

    def _is_distant(self, one: NodeEntry, other: NodeEntry) -> bool:
        return one.site != other.site

    def _direction(self, target: NodeEntry) -> str:
        """The direction of the link that carries the messages to a node."""
        return f"to-{target.site}"

    def _route(self, source: NodeEntry, target: NodeEntry) -> None:
        routes = self.path / source.name / "remote"
        routes.mkdir(parents=True, exist_ok=True)
        (routes / str(target.peer_port)).write_text(f"tcp://{HOST}:{target.peer_port}")

    def url_in(self, site: str) -> str:
        """A URL that names only the site's nodes, because clients do not use the link."""
        seeds = ",".join(str(self._process(name).client) for name in self.sites[site])
        return f"dynamo://{seeds}?site={site}"

    def client_in(self, site: str, **options: Any) -> dynamo.Client:
        return dynamo.connect(self.url_in(site), key="", **options)

    def destroy(self, site: str) -> None:
        """Lose a site at once: the bytes in flight, its processes and its disks."""
        names = self.sites[site]
        self.link.send("cut")
        for name in names:
            self.kill(name)
        for name in names:
            shutil.rmtree(self.path / name / "data", ignore_errors=True)


@contextmanager
def distant_sites(
    rtt_s: float,
    nodes: int = 3,
    durability: str = "fsync",
    kind: type[DistantSites] = DistantSites,
    **options: Any,
) -> Iterator[DistantSites]:
    """Run the first site of a ring whose second site will be `rtt_s` away."""
    paths = os.pathsep.join(filter(None, [str(PRELOAD), os.environ.get("PYTHONPATH")]))
    with (
        closing(Link(rtt_s)) as link,
        patch.dict(os.environ, PYTHONPATH=paths),
        kind(link, nodes, durability, options) as ring,
    ):
        yield ring
