"""The node process: configuration, sockets, and the event loop that drives the core.

main         start, serve and stop, with `lifecycle`, `signals` and `systemd`
parts        builds a node's parts; `upkeep` polls those that run between turns
restarts     starts a node again within its process
exit_codes   chooses the exit code after an error, which `fatal_errors` explains
config       loads and validates the TOML file and environment overrides
loop         the event loop: poll, receive, `Node.step`, send; `loop_node` is its view of a node
cache_table  invalidates the read caches of a one-node local ring's clients
startup/     what a node checks and sets up when it starts
network/     sockets and addresses
security/    secrets, access keys and their enforcement
disk/        the upkeep of the data directory
snapshots/   takes a node's backups and serves them
monitoring/  logs, metrics and the HTTP port
"""
