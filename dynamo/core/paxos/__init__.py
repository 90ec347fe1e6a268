"""Paxos among a partition's replicas, which decides each change of its ownership.

Start with `rules`. `acceptor` stores a replica's votes, and `rebalancing` proposes the changes.
"""
