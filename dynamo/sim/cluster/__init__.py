"""Runs production nodes with simulated clients and a network, in one thread and virtual time.

Start with `world`.
"""
