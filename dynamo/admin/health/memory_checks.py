"""Health checks for the memory of nodes (see `checks`)."""

from __future__ import annotations

from collections.abc import Iterator

from dynamo.admin.health.findings import CheckInput, Finding


def memory(inputs: CheckInput) -> Iterator[Finding]:
    """Report settings that exceed a node's memory, and requests that exceed its budget."""
    for name, reply in inputs.survey.replies.items():
        if reply.get("over_budget"):
            yield Finding(
                f"{name} is short of memory for requests",
                "make fewer concurrent requests for large values, look for clients that read "
                f"slowly, or raise tuning.pending_bytes_max if {name} has memory to spare",
                why="it is rejecting those that do not fit in pending_bytes_max",
                nodes=(name,),
                is_urgent=True,
            )
        if problem := reply.get("memory_problem"):
            yield Finding(
                f"{name} may run out of memory",
                f"lower these settings and restart {name}, or provide more memory",
                why=problem,
                nodes=(name,),
            )
