"""`dynamo hosts`: starts, restores, restarts and upgrades nodes on hosts with systemd and SSH.

A run observes the hosts and the ring, decides on its steps, and then performs them.

    model          what is observed, the steps of a run, and the paths on a host
    plan_start     the decisions of `start` and `add`. Like the next three, they are pure functions
    plan_permits   whether a start creates its ring
    plan_restore   the decisions of `restore`
    plan_rolling   the decisions of `restart`, `upgrade` and `downgrade`
    releases       the order of releases
    ssh            one shared connection to each host, as root or with sudo
    lock           excludes other runs from a host
    observe        reads the state of a host
    changes        the commands that check a node's files, and that change a host
    wheels         tries and installs a wheel
    node_files     reads a node's files on the workstation
    ring           the checks and backups that a run requests from the ring
    run            what all runs share: options, output and the loop over the steps
    permits        finds and deletes a ring's permits
    starting       performs `start`, `add` and `restore`
    rolling        performs `restart`, `upgrade` and `downgrade`

A host may have another release, or a broken installation. Commands for a host therefore use only
the shell, bash, GNU coreutils, util-linux, tar, systemd, pip, and commands that 0.10.0 has.
"""
