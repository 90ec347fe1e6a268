"""The replicas of a partition that one node's requests count: those of its own site."""

from __future__ import annotations

from dynamo.core.base.config import Config
from dynamo.core.quorum.levels import default_level, resolve_level
from dynamo.core.quorum.sites import Names, SiteMap


class LocalReplicas:
    """One ownership record, as the requests that the node `me` receives use it.

    In a retired site without replicas of the partition, those of the oldest site take their place.
    """

    __slots__ = (
        "default_r",
        "default_read_size",
        "default_w",
        "default_write_size",
        "epoch",
        "is_reader",
        "others",
        "peers",
        "readers",
        "refusal",
        "remote",
        "site",
        "steady_primary",
        "targets",
        "write_sets",
        "writers",
    )

    def __init__(
        self,
        config: Config,
        sites: SiteMap,
        me: str,
        readers: Names,
        write_sets: tuple[Names, ...],
        epoch: int,
    ) -> None:
        self.epoch = epoch  # the ownership record's version and phase, as in `GetOk.part`
        own = sites.of(me)
        self.readers = sites.serving(readers, own)
        self.site = sites.of(self.readers[0]) if readers else own
        self.write_sets = tuple([sites.serving(names, own) for names in write_sets])
        self.writers = _union(self.write_sets)
        self.remote = tuple([name for name in _union(write_sets) if name not in self.writers])
        self.targets = self.writers + self.remote  # every write is sent to all of them
        self.peers = tuple([name for name in self.targets if name != me])
        # In cyclic name order after `me`, a node uses the same neighbour for most partitions, which
        # batches requests into fewer frames while still spreading the load over all nodes.
        self.others = sorted(
            [name for name in self.readers if name != me], key=lambda name: (name < me, name)
        )
        most = max(map(len, self.write_sets))
        self.default_r = default_level(config, config.r, most)
        self.default_read_size = resolve_level(0, self.default_r, len(self.readers))
        self.default_w = default_level(config, config.w, most)
        self.default_write_size = resolve_level(0, self.default_w, most)
        self.refusal = ""  # why the node cannot serve the partition yet
        if not readers or not sites.knows(self.targets):
            self.refusal = f"{me} does not yet know this key's replicas"
        elif (own in sites.filling and sites.of(sites.serving(readers, "")[0]) != own) or (
            own not in (self.site, "", *sites.retired)
        ):
            self.refusal = f"the site {own} is still receiving its replicas"
        self.is_reader = me in self.readers and not self.refusal
        # The first replica, or "" if the partition is being moved or cannot be served.
        is_steady = write_sets == (readers,) and not self.refusal
        self.steady_primary = self.targets[0] if is_steady else ""


def _union(lists: tuple[Names, ...]) -> Names:
    return tuple(dict.fromkeys([name for names in lists for name in names]))
