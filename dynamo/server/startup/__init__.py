"""What a node checks and sets up when it starts.

launch_detection  detects how the node runs: under systemd, in a container or otherwise
permit            lets an initial member create its ring once
bootstrap_request lets an operator create a ring through a running node
seeds_files       reads the seeds that earlier releases recorded
start_check       finds changes to a running node's files that would stop its next start
memory_check      compares the settings with the memory that `memory_limit` finds
memory_pid        the pid file of an in-memory node
"""
