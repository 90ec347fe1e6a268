"""A node writes and checks its backup at a lower priority than it serves requests."""

import os
import subprocess
import sys
from queue import SimpleQueue

import pytest

from dynamo.server.snapshots.writing import NICENESS, BackupOrder, BackupRunner

pytestmark = [
    pytest.mark.thorough,
    pytest.mark.skipif(sys.platform != "linux", reason="needs a priority for each thread"),
]


def test_only_the_backups_thread_and_its_children_have_a_low_priority():
    own, observed = os.nice(0), SimpleQueue()

    def finish():
        observed.put((os.nice(0), int(subprocess.check_output(["nice"]))))
        return {}

    BackupRunner(lambda order: finish).start(None, 1, BackupOrder("/unused"))
    lowered = min(19, own + NICENESS)
    assert observed.get(timeout=60) == (lowered, lowered)
    assert os.nice(0) == own
