"""Tasks: the committed ring changes that nodes carry out in the background."""

from __future__ import annotations

import re

from dynamo.core.base import reports

_VERBS = {"joins": "join", "leaves": "leave", "is": "remove", "gets": "reweight"}
# "n6 takes over from n2, which leaves". Earlier releases have other words after "takes".
_REPLACEMENT = re.compile(r"(?P<new>\S+) takes .*?(?P<old>\S+), which (?P<word>\w+)")


def task_nodes(report: reports.Task) -> dict[str, str]:
    """Map each node that a task affects to "join", "leave", "remove" or "reweight".

    Nodes before 0.5.0 describe a task only in sentences, which are parsed instead.
    """
    if "nodes" in report:
        return report["nodes"]
    words = {}
    for sentence in report["changes"]:
        if match := _REPLACEMENT.match(sentence):
            words |= {match["new"]: "joins", match["old"]: match["word"]}
        elif match := re.match(r"(\S+) (\w+)", sentence):
            words[match[1]] = match[2]
    return {node: _VERBS[word] for node, word in words.items() if word in _VERBS}
