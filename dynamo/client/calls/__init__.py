"""The logic of each client call, shared by both drivers as flows: generators of requests.

Start with `operations`, then `writing`. `batch` runs many flows concurrently.
"""
