"""Hosts for nodes: network namespaces, containers, small disks, and substitutes for SSH."""
