"""Fault injection with real nodes and clients, checked against the clients' history.

    python -m tests.nemesis list
    python -m tests.nemesis run --minutes 2 --seed 7 --mix kill,partition
    python -m tests.nemesis judge DIRECTORY      check a saved run again
    python -m tests.nemesis.twins --minutes 60   a ring and a clone restored from its backup

    mixes     combinations of faults, and the schedule generated from a seed
    faults    how each fault is applied to a process, disk, clock or link
    machines  a `dynamo.local` ring whose connections go through the proxies in `links`
    load      the client processes; `history` is the format of their records
    verdict   checks a history with the simulator's oracle
    run       one run, from startup to verdict and cleanup

The simulator finds protocol bugs much faster. These tests cover the parts that it replaces:
sockets, processes, RocksDB, the kernel and the client's two drivers.
"""
