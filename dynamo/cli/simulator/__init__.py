"""`dynamo sim`: search for protocol bugs with the simulator.

`sim` has the commands for many seeds, and `single_seed` those that examine a single seed.
"""
