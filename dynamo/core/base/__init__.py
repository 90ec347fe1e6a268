"""Shared definitions: settings, messages, frames and the storage interface.

This package imports no other core package. Start with `messages`.
"""
