"""The Redis listener of `dynamo gateway --redis-port` (see `dynamo docs redis`).

    listener      one worker's port, its connections and its graceful stop
    connection    one connection's input, order of replies and flow control
    output        its replies that have not been sent yet
    session       authentication, and the other commands that do not use the ring
    calls         what a session returns for a command on keys
    pipeline      orders the commands on each key, and fails those that follow a failure
    commands      the commands on keys
    transactions  MULTI and EXEC
    refusals      the commands that are refused, with the reasons
    arguments     checks the sizes of a write before it starts
    memory        the memory of replies that are being built
    database      reads and writes of one bucket
    stores        substitutes for a database, for shared reads and transactions
    scanning      cursors and patterns
    strings       converts between stored payloads and Redis strings
    parser, replies    the two directions of the wire protocol

The listener shares the ring clients and the limits of the HTTP API. A command that depends on its
key, such as `INCR` or `SET NX`, is a get and a put on the condition that the key has not changed.
"""
