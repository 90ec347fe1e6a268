"""Turns operation logs into a `summary`, and summaries into a `report`."""
