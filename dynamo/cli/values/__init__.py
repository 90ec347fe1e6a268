"""Single-key commands: `dynamo get`, `put`, `delete`, `siblings`, `resolve` and `explain`.

Start with `reading` and `writing`. `explain` queries every node; `key_view` merges the replies.
"""
