"""The status of a ring, as the admin API and the --json output present it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from dynamo.admin.health.verdict import Verdict
from dynamo.admin.membership import Membership
from dynamo.admin.membership import as_json as membership_json
from dynamo.admin.survey import Survey


def status_json(found: Survey, known: Membership, judged: Verdict) -> dict[str, Any]:
    """Return the --json output of `status` and `health`."""
    ring, shares = found.ring, found.shares()
    deleted, since_ms, kept_by = found.deleted()
    nodes = []
    for name, address in ring.nodes.items():
        answer: Mapping[str, object] = found.answers.get(name, {})
        node: dict[str, Any] = {
            "name": name,
            "address": str(address),
            "state": found.state(name),
            "zone": known.zone(name),
            "wish": known.wish(name),
            "answers": name in found.answers,
            "silent_s": found.silent_s(name),
        }
        kept = ["ready", "up_ms", "durability", "keys", "pending", "hints", "hint_bytes"]
        kept += ["corrupt", "gaps", "door", "counting", "behind"]
        node |= {field: answer.get(field) for field in kept}
        node |= {"version": found.version(name), "build": answer.get("build")}
        node["began_empty"] = bool(answer.get("began_empty"))
        nodes.append(node | dict(zip(("primary", "replica"), shares[name], strict=True)))
    return {
        "cluster": ring.cluster,
        "nodes": nodes,
        "hints": sum(found.hints_for().values()),
        "set_aside": {name: keys for name, (keys, _) in found.set_aside.items()},
        "deleted": {"keys": deleted, "since_ms": since_ms or None, "kept_by": kept_by},
        "ring": {
            "version": ring.version,
            "partitions": ring.partitions,
            "n": ring.n,
            "r": found.r,
            "w": found.w,
        },
        "duplicates": [
            {"name": x.name, "member": x.member, "address": x.address, "taken_alone": x.alone}
            for x in found.twins()
        ],
        "changes": membership_json(known),
        "verdict": judged.level,
        "message": judged.sentence,
        "problems": judged.problems,
        "findings": [finding.as_json() for finding in judged.findings],
    }
