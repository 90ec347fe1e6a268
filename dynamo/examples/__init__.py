"""Example programs. Each one starts its own ring of five local nodes:

    python -m dynamo.examples.cart         a shopping cart that merges concurrent changes
    python -m dynamo.examples.limiter      a rate limiter shared by all processes
    python -m dynamo.examples.websessions  session middleware for WSGI
    python -m dynamo.examples.features     feature flags
    python -m dynamo.examples.cache        a shared cache with expiry
    python -m dynamo.examples.devices      a customer's devices, listed in order and watched
    python -m dynamo.examples.shop         a Flask shop served by several processes

`main(ring)` runs the demonstration, and the code above it is meant to be copied. Each example
states its guarantees during node failures and network partitions; `tests/examples` checks them.
"""
