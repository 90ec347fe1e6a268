"""Tests of the Redis listener."""
