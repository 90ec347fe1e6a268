"""The versions stored under a key, and which of them readers see.

These are pure functions over bytes and tuples. Start with `dvv`.
"""
