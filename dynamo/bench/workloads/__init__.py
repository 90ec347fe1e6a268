"""What a benchmark sends. The TOML files here are the built-in workloads."""
