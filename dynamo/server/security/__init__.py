"""Secrets, access keys, and their enforcement on a node's ports.

keyring            the ring's shared secret, and the access keys of nodes and clients
key_generation     generates both for `dynamo config init` and `dynamo.local`
initial_keys       startup checks of access keys
guard              authentication and authorization
handshake_monitor  stops serving clients when the other nodes reject this node's key
secret_rotation    replaces the ring's secret while the node serves
"""
