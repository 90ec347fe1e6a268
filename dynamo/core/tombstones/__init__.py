"""Garbage-collects deleted and expired rows without letting old values reappear.

Start with `collection`.
"""
