"""`dynamo sim`: search for protocol bugs with the simulator.

`sim` has the commands for many seeds, and `single_seed` those that examine a single seed.
"""

from dynamo import sources

# The simulator cannot use compiled modules, so choose the sources before any of the core loads.
sources.prefer()
