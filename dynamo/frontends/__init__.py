"""Servers that offer a ring over other protocols. This package is internal.

gateway   the HTTP API, and the listener for Redis clients
console   the web console
asgi      the foundation of both
"""
