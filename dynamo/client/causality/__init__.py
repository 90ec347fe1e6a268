"""Causality tracking: which reads a write is based on, and the contexts those reads returned.

Start with `context`, then `callers` and `context_cache`.
"""
