"""Addresses, name resolution and key files, shared by nodes, clients and operator tools."""
