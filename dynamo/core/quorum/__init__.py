"""Quorum arithmetic. Start with `levels`."""
