"""Rings in the simulator, which runs nodes and clients under virtual time."""
