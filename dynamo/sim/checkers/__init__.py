"""The invariants of the ring and their checkers.

Start with `oracle`, which checks the client history and lists all invariants by id. Internal state
has its own checkers: `checker` defines their interface, and `disks` has most of them.
"""
