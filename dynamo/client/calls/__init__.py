"""The logic of each client call, shared by both drivers as flows: generators of requests.

Start with `call_context`, `operations` and `writing`. `batch` runs many flows concurrently.
"""
