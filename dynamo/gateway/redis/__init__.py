"""The Redis listener of `dynamo gateway --redis-port` (see `dynamo docs redis`).

    listener      one worker's port, its connections and its graceful stop
    connection    one connection's pipeline and flow control
    session       authentication, and the other commands that do not use the ring
    commands      the commands on keys
    refusals      the commands that are refused, with the reasons
    database      reads and writes of one bucket
    scanning      cursors and patterns
    strings       converts between stored payloads and Redis strings
    parser, replies    the two directions of the wire protocol

The listener shares the ring clients and the limits of the HTTP API.
"""
