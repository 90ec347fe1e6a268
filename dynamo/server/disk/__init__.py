"""The upkeep of a node's data directory.

monitor        samples the use of the disk, from which `forecast` estimates when it will be full
reclaim        decides when to compact the store
prefetch       reads rows in threads, so that no step waits for a slow disk
rebuild        rebuilds a corrupt SQLite store from the other replicas
separate_ring  converts copied or restored data for use in a separate ring
"""
