"""Stop signals reach the demo as exceptions."""

import signal

import pytest

from dynamo.admin.progress import wait_until
from dynamo.demo.signals import StopSignals


class Interrupted:
    def __del__(self):
        signal.raise_signal(signal.SIGTERM)


def test_a_signal_during_a_finalizer_is_not_lost():
    def run():
        Interrupted()
        wait_until(lambda: False, 30, 0.01)

    with pytest.raises(SystemExit, match="143"), StopSignals():
        run()


def test_a_signal_whose_exception_was_caught_raises_again():
    with StopSignals() as stop_signals:
        stop_signals.raise_if_signalled()
        with pytest.raises(SystemExit):
            signal.raise_signal(signal.SIGTERM)
        with pytest.raises(SystemExit, match="143"):
            stop_signals.raise_if_signalled()
    stop_signals.raise_if_signalled()
