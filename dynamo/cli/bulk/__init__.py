"""Commands for many keys: `dynamo scan`, `range`, `top`, `import`, `export` and `bucket`.

Start with `commands`. `dynamo.operations.bulk` does the work of an import or export.
"""
