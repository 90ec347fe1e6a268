"""Keeps the module paths of releases up to 0.7.0, and the top-level names up to 0.6.0, importable.

    moved.toml   the table of old and current paths
    moved        resolves an old path, using that table
    legacy       definitions that have no successor

`dynamo._import_hooks` loads this package only after an import has failed, or for an old name.
Nothing else may import it.
"""
