"""Fakes and stubs that replace nodes, parts of a node, or parts of the platform."""
