"""Campaigns: many runs in worker processes, optionally with injected bugs.

Start with `worker_pool`, then read `bug_search`. `rare_states` lists the rare states that a
campaign must reach, and `function_coverage` records the functions that it runs.
"""
