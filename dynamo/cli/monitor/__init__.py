"""Monitoring commands: `dynamo status`, `health`, `doctor`, `ring`, `hints`, `links`, `repair`.

Start with `checks`, which derives findings from the nodes' replies. `verdict` reduces the findings
to one health level.
"""
