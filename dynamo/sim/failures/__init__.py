"""Fault injection and its limits.

Start with `faults`, which generates the schedule, then read `nemesis`, which executes it.
"""
