"""Microbenchmarks: the cost of one component or feature in isolation."""
