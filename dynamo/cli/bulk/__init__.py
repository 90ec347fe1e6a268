"""Commands for many keys: `dynamo scan`, `import`, `export` and `bucket`.

Start with `commands`. `records` defines the export format.
"""
