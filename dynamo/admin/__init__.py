"""Status, health checks and ring changes."""
