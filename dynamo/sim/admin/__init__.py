"""Simulated operators, which change the ring, inspect it and send invalid requests.

Start with `operators`.
"""
