"""Simulated machines, disks, clocks and network, and the event queue.

Start with `machine`, then read `network`.
"""
