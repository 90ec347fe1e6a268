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


def test_a_signal_that_has_raised_does_not_interrupt_the_cleanup(monkeypatch):
    monkeypatch.setattr("dynamo.demo.signals.RESEND_S", 0.001)
    with StopSignals():
        with pytest.raises(SystemExit, match="143"):
            signal.raise_signal(signal.SIGTERM)
        assert not wait_until(lambda: False, 0.1, 0.01)
