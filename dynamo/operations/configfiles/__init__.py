"""Generates the configuration files of `dynamo config init`. This package is internal.

    new_ring     the initial members of a ring
    from_backup  a separate ring into which a backup can be restored
    joining      new nodes for an existing ring, which read its `stored_settings`
    members      existing members that are rebuilt or moved

These choose each node's `addresses`, zone (`host_zones`) and settings (`inheritance`), fill in the
`templates`, and write the files through `overwrite`. `previous_ring` tells whether a ring is new,
and `admin_key` finds the key for commands. Nothing here prints, prompts or exits.
"""
