"""What a node reports about itself: logs, metrics and the HTTP port.

logs          structured logging to stderr
log_events    log messages for core events and membership changes
timing        request counts and latencies
hot_keys      estimates the most requested keys
metrics       node metrics, which `exposition` formats for Prometheus
http_process  manages the HTTP process, which is implemented in `web`
"""
