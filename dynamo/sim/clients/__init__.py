"""Simulated applications that use the production client engine.

Start with `workload`, then read `actions`.
"""
