"""Commands for membership changes: `dynamo cluster`, `tasks`, `transfers` and `gossip`.

Start with `cluster`, which stages, plans and commits changes.
"""
