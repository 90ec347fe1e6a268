"""Import, export, rollback and salvage: the operations on many keys. This package is internal.

    import_job       one import of a file, from `import_items` and `mapping` to `importing`
    redis_import     one import from a running Redis server, which `redis_source` reads
    exporting        one export, and its resumable output file
    rollback_job     one rollback: `rollback_source` reads the saved state, `rollback` restores it
    salvage          exports the keys of offline data directories, which may be corrupt
    records          the line format of an export
    crdt_states      compares saved CRDT states with live ones
    scratch          temporary tables on disk

Nothing here prints, prompts or exits: it returns results, raises `DynamoError` subclasses and
reports through callbacks. Start with `records`.
"""
