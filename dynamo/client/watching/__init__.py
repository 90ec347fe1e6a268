"""The logic of `watch`, without I/O.

Read `watcher` first. It learns from `subscriptions` when to read, and from `versions` whether a
result is newer than the state that it last delivered.
"""
