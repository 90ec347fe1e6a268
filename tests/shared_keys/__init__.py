"""Callers that share a key get the results that the manual promises."""
