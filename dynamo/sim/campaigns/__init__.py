"""Campaigns: many runs in worker processes, optionally with injected bugs.

Start with `farm`, then read `hunt`. `sometimes` lists the rare states that a campaign must reach.
"""
