"""The node process: configuration, sockets, and the event loop that drives the core.

config       loads and validates the TOML file and environment overrides
loop         the event loop: poll, receive, `Node.step`, send
peers        connections to other nodes, following the cluster state
send_queues  outgoing queues, bounded in bytes
log_events   log messages for core events and membership changes
timing       request counts and latencies
metrics      node metrics, which `exposition` formats for Prometheus
http_process manages the HTTP process, which is implemented in `web`
cache_table  invalidates the read caches of a one-node local ring's clients
logs         structured logging to stderr
main         startup, shutdown and exit codes
"""
