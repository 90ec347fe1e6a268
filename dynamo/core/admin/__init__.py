"""The administrative interface of a node: status queries and ring changes.

Start with `changes` (CHANGE requests) and `inspection` (RING and STATUS requests).
"""
