"""Anti-entropy: compares replicas using Merkle trees and repairs the differences.

Start with `exchange` and `schedule`.
"""
