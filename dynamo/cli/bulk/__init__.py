"""Commands for many keys: `dynamo scan`, `import`, `export` and `bucket`.

Start with `commands`. `records` defines the export format. An import runs from `import_command`
through `import_items` and `mapping` to `importing`. `rollback` does the work of `dynamo rollback`.
"""
