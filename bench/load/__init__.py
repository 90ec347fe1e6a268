"""`run` and `sweep`: workloads on a local ring."""
