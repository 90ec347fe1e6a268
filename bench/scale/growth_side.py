"""One ring of `scale --cap` and its load, in a process that imports the checkout under test.

It is started as a script with its configuration as the argument. Each line of input names a
measurement, and is answered with a line of JSON.
"""

from __future__ import annotations

import json
import runpy
import sys
from pathlib import Path
from typing import Any

import dynamo

SHARED = runpy.run_path(str(Path(__file__).parents[1] / "compare" / "side.py"))


def serve(config: dict[str, Any]) -> None:
    from bench.common.monitor import pids_of
    from bench.scale.growth_load import RingLoad

    send = SHARED["send"]
    with dynamo.local(nodes=config["nodes"], auth=False, **config["options"]) as ring:
        load = RingLoad(ring, config["in_flight"], config["keys"], config["size"])
        send({"module": dynamo.__file__, "pids": pids_of(ring)})
        for line in sys.stdin:
            what = line.strip()
            send(load.check() if what == "check" else load.measure(what, config["seconds"]))


if __name__ == "__main__":
    SHARED["use_this_harness"]()
    serve(json.loads(sys.argv[1]))
