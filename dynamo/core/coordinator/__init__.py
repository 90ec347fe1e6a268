"""Client requests from admission to response, on both the coordinator and the replicas.

Start with `dispatch`, which passes a request to `writes` or `reads`. A put continues in `fanout`.
"""
