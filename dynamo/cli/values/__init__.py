"""Single-key commands: `dynamo get`, `put`, `delete`, `siblings`, `resolve` and `explain`.

Start with `reading` and `writing`. `explain` queries every node; `keyview` merges the replies.
"""
