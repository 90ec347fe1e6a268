"""The gateway, nginx and Redis on loopback, and clients for them."""
