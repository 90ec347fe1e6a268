"""The local replica: its rows, Merkle trees, actor identity and indexes.

Start with `replica`, through which all row changes pass.
"""
