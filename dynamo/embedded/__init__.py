"""Embedded mode: `dynamo.local` runs a ring of node processes on this machine.

Start with `ring` (the public operations), then `lifecycle` (opening, sharing and closing) and
`supervisor` (restarting crashed nodes). Tests and benchmarks run single nodes with `processes`.
`read_cache` and `caching_driver` implement `client(cache=True)`. Commands find a running ring
with `locate`, and the workers of `multiprocessing` find their parent's with `temporary`.
The package is not named `local`, because that would shadow the function.

Every module can be imported on Windows, where creating a ring raises ConfigurationError.
"""
