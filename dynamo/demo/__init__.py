"""`dynamo demo`: kill a node and partition the network, then verify that no write was lost.

Start with `ring` (five nodes and their faults) and `traffic` (the verified background load).
`script` runs the scenario with plain text output; `live`, `scene` and `view` run it interactively.
`tour` connects `live` to the web console.
`run` handles setup and cleanup, `keys` and `signals` handle input, and `records` loads the data.
"""
