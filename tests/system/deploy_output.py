"""The lines that the commands of the deployment page must print."""

from __future__ import annotations

OUTPUT = (
    "Wrote prod/n1.toml, prod/n2.toml and prod/n3.toml.",
    "prod/admin.key grants full access to the ring: keep it private.",
    "HEALTHY: all 3 nodes are up, with no pending hints.",
    "tea",
    "dynamo_keys 1.0",
    "The backup is intact, and has 1 key.",
)
