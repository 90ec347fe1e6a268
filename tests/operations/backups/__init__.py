"""A seeded, stateful test of backups, restores, retention and the reporting of losses.

    scenario    draws the events and the backups of a seed
    events      ring changes, absent nodes and lost data
    ledger      the test's own record of the writes, and what a ring must therefore contain
    catalog     the test's own record of the backups, and the checks of each command's claims
    neighbours  the checks of linked tables and of failed runs
    volume      limits the space for fetched backups
    workload    the writes
    drill       restores a backup into an empty ring
    layout      writes configuration files
    damage      corrupts files
    ring        production nodes and commands in this process, under virtual time
    machine     one of those nodes, on a real store
    seams       the replacements of clocks and sockets that this needs

`test_processes` uses the same ledger and catalog with real processes.
`nightly` provides the virtual ring to tests that build one situation by hand.
"""
