"""A reference model of one key in a healthy ring, written from the manual.

    key      the versions of a key, and their expiry
    reads    whose reads count
    calls    what each public call returns and leaves; start here
    steps    the steps that the calls share
    sets     the calls on a CRDT

Four rules follow from the model, except where the manual says otherwise:

1. A call that only reads changes neither the merged value of later reads, nor the expiry.
2. An acknowledged value disappears only by expiry, or through a call that may replace it.
3. A value that was replaced, deleted or has expired never returns.
4. Siblings are bounded by the callers that compete, and a reader can end a conflict.

The model imports nothing from dynamo. `comparison` checks the real client against it.
"""
