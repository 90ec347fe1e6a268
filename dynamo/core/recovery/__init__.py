"""What a node does if its disk is old, copied or incomplete, or if it has been removed.

    sync_status        which partitions count toward read quorums
    rollback           detects a disk from an earlier run
    duplicates         detects two processes with one name
    marks, row_gate    detect a disk that missed a purge, whose rows `outdated_rows` quarantines
    returning          a removed node's comparison with the ring, using `last_contact` and
                       `compared_rows`. `returned_nodes` is the members' side
    quarantined_keys   lists, restores and discards the data that needs an operator's decision

The states and events are in `base/trust`.
"""
