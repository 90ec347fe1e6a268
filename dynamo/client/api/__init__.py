"""The public client classes: clients, buckets, scans, batches and CRDT handles.

Start with `blocking`; `aio` has the same methods as coroutines.
"""
