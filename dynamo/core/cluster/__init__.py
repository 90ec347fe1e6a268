"""Cluster membership, partition ownership, failure detection and gossip.

This package does not touch user data. Start with `ring` and `items`, then read `cluster_state`,
through which every change to the cluster state passes.
"""
