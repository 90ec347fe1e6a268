"""The long tasks of operators, which commands run outside the nodes. This package is internal.

    bulk          import, export, rollback and salvage, and the file formats that imports read
    configfiles   generates the files of `dynamo config init`
    hosts         starts, restarts, upgrades and restores nodes over SSH
    backups       fetches, verifies, prunes and restores backups

They use `dynamo.admin` for their requests to a ring.
"""
