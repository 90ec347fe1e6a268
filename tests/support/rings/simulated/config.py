"""Settings for simulator tests that build their own world."""

from dynamo.core.base.config import Config

# Few partitions and short timers, so that failures are detected within a few simulated steps.
CONFIG = Config(
    partitions=4,
    probe_ms=50,
    probe_timeout_ms=20,
    suspicion_ms=100,
    exchange_ms=200,
    replica_timeout_ms=20,
    background_timeout_ms=300,
)
