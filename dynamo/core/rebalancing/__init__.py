"""Moves partitions between nodes and hands over the rows left behind.

Start with `moves`, then `driving`.
"""
