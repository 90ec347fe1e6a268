"""Rings of real node processes on loopback, and loads for them."""
