"""Small programs to copy from. Each runs by itself, on five nodes that it starts on this machine:

    python -m dynamo.examples.cart         a shopping cart that loses nothing
    python -m dynamo.examples.limiter      so many calls a minute, counted by everybody
    python -m dynamo.examples.websessions  sessions of a WSGI application
    python -m dynamo.examples.features     features that are switched on and off while it runs
    python -m dynamo.examples.cache        results kept for a while
    python -m dynamo.examples.shop         a shop on Flask, served by several processes

`main(ring)` is the story that is told then; the class above it is what to take with you. Each
states its guarantees during node failures and network partitions; `tests/examples` checks them.
"""
