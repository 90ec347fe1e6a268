"""Protects against conflicting moves, rolled-back disks, cloned nodes and corruption.

Start with `paxos` for partition moves and `rollback` for disks.
"""
