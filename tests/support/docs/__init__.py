"""Reads the manual and runs its examples and procedures."""
