"""Behaviour during failures: `outage`, `overload`, `reunion` and the timeline of `run --faults`."""
