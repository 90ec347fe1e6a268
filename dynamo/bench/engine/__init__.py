"""Load generation. A `pool` starts each `worker`, whose `loops` call an `executor`."""
