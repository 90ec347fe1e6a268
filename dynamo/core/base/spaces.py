"""The named spaces of a node's store.

DO NOT RENUMBER: the numbers are the first byte of every key on disk.
"""

OBJECTS = 0  # storage key -> record of the object (see `replica`)
HINTS = 1  # storage key -> the target replicas and the object (see `hints`)
IDS = 2  # put id -> partition and storage key of the row that superseded it (see `put_ids`)
META = 3  # metadata of the store itself: identity, counters, synced partitions
CORRUPT = 4  # storage key -> corrupt bytes, kept for inspection and never served
RING = 5  # the cluster state items (see `cluster_state`), and Paxos promises for moves
TREES = 6  # partition -> its Merkle tree, only while the node is stopped (see `tree_rebuild`)
EXPIRY = 7  # the expiry index of releases up to 0.6.0 (see `old_formats`)
ASIDE = 8  # storage key -> a possibly deleted row, kept for review (see `quarantine`)
COMPARED = 9  # what is known about quarantined rows (see `compared_rows` and `quarantine`)
DUE = 10  # deleted and expiring rows and hints, in time order (see `expiry_index`)

ALL = (OBJECTS, HINTS, IDS, META, CORRUPT, RING, TREES, EXPIRY, ASIDE, COMPARED, DUE)
# A write to these affects only the reads of one key, so its sync may be deferred (`sync_queue`).
DEFERRABLE = (OBJECTS, HINTS, IDS, DUE)

SITES_IN_USE = b"sites"  # in RING: see `ClusterState.use_sites`
