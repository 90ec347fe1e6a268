"""What a node checks and sets up when it starts.

launch_detection  detects how the node runs: under systemd, in a container or otherwise
site_seeds        keeps nodes that lost their disks from creating their ring again
start_check       finds changes to a running node's files that would stop its next start
memory_check      compares the settings with the memory that `memory_limit` finds
memory_pid        the pid file of an in-memory node
"""
