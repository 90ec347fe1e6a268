"""The parts of backups and restores that do not run in a node. This package is internal.

    fetch        copies one run to this machine. `node_fetch` copies each node, in `parallel`
    reuse        finds the tables that earlier backups have, which `table_checks` reads
    directory    the files and the lock of a fetched backup
    check        checks one node's backup
    sets         reads and verifies the backups of a ring, and `coverage` whether they are whole
    retention    deletes old backups, and `failed_runs` incomplete ones. Both use `stored`
    restore_job  one restore: `restore_access` and `restore_duplicates` check it, `restore` copies
    layout       the node names and settings that a separate ring needs to restore a backup
    stores       finds and opens offline stores, whose rows `keys` merges and `salvage` copies

`admin/backup` asks the nodes for their snapshots, and `server/snapshots` takes them. Nothing here
prints, prompts or exits.
"""
