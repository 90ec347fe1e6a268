"""Explains to the operator why a node cannot start or continue."""

from __future__ import annotations

import logging
import sys
from pathlib import Path
from typing import NoReturn

from dynamo.osutil import log_queue
from dynamo.server.config import ConfigError
from dynamo.server.exit_codes import FAILED, REFUSED, disk_problem, exit_code, ownership_problem
from dynamo.server.network.sockets import StartError
from dynamo.storage import StoreError, StoreFailed

log = logging.getLogger("dynamo.server")


def report_error(error: Exception, where: Path) -> int:
    """Report a startup error and return the exit code. After a runtime error, exit here."""
    problem = disk_problem(error) or ownership_problem(error, where)
    if isinstance(error, StoreFailed):
        _die(
            "the store failed; the uncommitted writes were not acknowledged", error, where, problem
        )
    if isinstance(error, MemoryError):
        problem = "out of memory: raise the memory limit, or lower tuning.pending_bytes_max"
    elif isinstance(error, OSError) and error.filename and not problem:
        problem = f"cannot access {error.filename}: {error.strerror}"
    if not isinstance(error, ConfigError | StartError | StoreError):
        bug = "internal error (a bug): exiting because the node's state is unknown"
        _die("the node cannot continue" if problem else bug, error, where, problem)
    if problem and not isinstance(error, StoreError):  # the error names its file or port
        return print_error(f"{error} ({problem})", exit_code(error))
    return print_error(
        f"cannot use {where}: {problem}" if problem else str(error), exit_code(error)
    )


def print_error(message: str, code: int = REFUSED) -> int:
    print(f"dynamo: {message}", file=sys.stderr, flush=True)
    return code


def _die(message: str, error: BaseException, where: Path, problem: str) -> NoReturn:
    if problem:  # a traceback would only obscure the advice
        log.critical(f"{message}. {where}: {problem}")
    else:
        log.critical(message, exc_info=error)
    log_queue.exit_now(FAILED)
