"""Commands for node processes, configuration and data.

These are `dynamo node`, `config`, `keys`, `backup`, `restore`, `salvage`, `quarantine` and
`metrics`. Start with `node`.
"""
