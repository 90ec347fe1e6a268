"""Drivers connect the protocol engine to sockets and wait for responses.

Read `sockets` first, then `thread_driver`. `asyncio_driver` does the same inside an event loop.
"""
