"""The command line: `dynamo COMMAND`, in these packages:

    change       changing the ring
    values       keys and values
    monitor      monitoring and repair
    nodes        node processes, configuration and data
    simulator    `dynamo sim`
    bulk         many keys
    common       shared options and output

Read `command_table` and `group` (dispatch and error handling) first, then `common`, then any
command. A command is imported when it is used. It parses arguments, calls the client,
`dynamo.admin` or `dynamo.operations.bulk`, and prints the result.
"""

from __future__ import annotations

# From the top to the bottom: each may import from those after it.
PACKAGES = ("change", "values", "monitor", "nodes", "simulator", "bulk", "common")
