"""A long run of web sessions and cache entries on a large store, with one node down for a time."""
