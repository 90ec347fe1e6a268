"""The client protocol: routing, retries, timeouts and the resulting errors.

It uses no socket, clock or thread, so the simulator runs the same code. Read `engine` first, then
`op` (a request and its attempts) and `routing` (the client's view of the ring).
"""
