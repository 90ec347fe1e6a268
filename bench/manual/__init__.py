"""Measures every result in the manual, and writes it to the pages."""
