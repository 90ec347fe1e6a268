"""Shared definitions: settings, messages, frames, the storage interface and the node context.

This package imports no other core package. Start with `messages` and `node_context`.
"""
