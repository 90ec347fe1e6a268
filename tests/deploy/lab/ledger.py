"""A client that runs in a container. Each stage of a test writes, overwrites and deletes keys.

python - write STAGE          the keys of one more stage
python - verify STAGE...      fail unless the ring has exactly the keys of these stages
python - fill MEGABYTES       random values, in another bucket
"""

import os
import sys

import dynamo

KEYS = 200


def values_of(stage):
    return {f"{stage}:{number}": f"{stage} {number}" for number in range(KEYS) if number % 10}


def write(kv, stage):
    kv.put_many({f"{stage}:{number}": "replaced" for number in range(KEYS)})
    kv.put_many(values_of(stage))
    for number in range(0, KEYS, 10):
        kv.delete(f"{stage}:{number}")


def verify(kv, *stages):
    expected = {key: value for stage in stages for key, value in values_of(stage).items()}
    assert sorted(entry.key for entry in kv.scan()) == sorted(expected)
    assert {key: kv.get(key, r="all") for key in expected} == expected
    print("verified", len(expected))


def fill(kv, megabytes):
    for batch in range(int(megabytes) // 10):
        kv.bucket("large").put_many({f"{batch}:{x}": os.urandom(500_000) for x in range(20)})


if __name__ == "__main__":
    with dynamo.connect(timeout=60) as client:
        action, *arguments = sys.argv[1:]
        {"write": write, "verify": verify, "fill": fill}[action](
            client.bucket("ledger"), *arguments
        )
