"""Reproduces the entries of `reference/limits.md`. A failure means that one is out of date."""
