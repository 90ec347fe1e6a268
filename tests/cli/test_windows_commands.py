"""On Windows, every command works or says that it needs Linux, and every public name exists.

These tests imitate Windows. `tests/system/test_windows.py` repeats them under Wine.
"""

import os
import subprocess
import sys

import click
import pytest

from dynamo.cli.command_table import POSIX_ONLY
from tests.support.windows_commands import WORKING, WindowsCommandTests
from tests.tools.command_reference import all_commands

pytestmark = pytest.mark.thorough

SERVERS = {"console"}  # they do not exit, and have their own tests under Wine


@pytest.fixture
def windows(tmp_path):
    """A function that runs Python in `tmp_path`, and returns stdout."""

    def run(*arguments, url="", stdin=""):
        env = os.environ | {"DYNAMO_URL": url}
        command = [sys.executable, *arguments]
        return subprocess.check_output(command, input=stdin, env=env, cwd=tmp_path, text=True)

    return run


def test_every_command_is_either_run_or_refused():
    paths = {path for path, x in all_commands().items() if not isinstance(x, click.Group)}
    run = {path for path in paths for line in WORKING if f"{line} ".startswith(f"{path} ")}
    assert paths - run - SERVERS == {path for path in paths if path.split()[0] in POSIX_ONLY}


class TestOnWindows(WindowsCommandTests):
    pass
