"""A node's part in a backup. `dynamo.operations.backups` has the parts that do not run in a node.

download     handles BACKUP requests, and serves a backup to `dynamo backup --fetch`
writing      takes a snapshot and saves it
destination  refuses a directory that is unsuitable for a backup
"""
