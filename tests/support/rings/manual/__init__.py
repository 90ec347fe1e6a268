"""Rings of production nodes in one process, whose time and messages a test steps by hand."""
