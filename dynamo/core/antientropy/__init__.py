"""Anti-entropy: compares replicas using Merkle trees and repairs the differences.

Start with `exchange` and `schedule`. `scrub` finds corrupt rows for them to repair.
"""
