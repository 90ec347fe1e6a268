"""The gateway's two protocols, compared with the native client and Redis."""
