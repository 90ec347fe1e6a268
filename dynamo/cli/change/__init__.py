"""Commands that change the ring: `dynamo cluster`, `tasks`, `transfers`, `gossip` and `hosts`.

Start with `cluster`, which stages, plans and commits changes.
"""
