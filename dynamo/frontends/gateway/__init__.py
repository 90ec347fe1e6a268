"""The servers of `dynamo gateway` (see `dynamo docs gateway`). They require the `web` extra.

    app          the ASGI application: authenticates, routes and reports errors
    openapi      builds /openapi.json from the routes
    routes       the table of operations
    keys, pages, names, batch, crdts, health    the handlers
    waiting      conditional reads and long polls
    call         one request's bucket, key, parameters and body
    parameters, fields, conditions, values, schemas    the formats of queries, headers and bodies
    access       bearer tokens and their clients
    token_file   the token that is generated without --tokens
    metrics      the Prometheus metrics of both protocols
    errors, limits
    redis        the listener for Redis clients

Handlers use the asyncio client, and exchange stored payloads with it instead of Python values.
"""
