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


def test_a_signal_whose_exception_was_discarded_raises_again():
    with StopSignals():
        with pytest.raises(SystemExit):
            signal.raise_signal(signal.SIGTERM)
        with pytest.raises(SystemExit, match="143"):
            wait_until(lambda: False, 30, 0.01)


def test_a_signal_is_not_repeated_while_it_is_deferred(monkeypatch):
    monkeypatch.setattr("dynamo.demo.signals.RESEND_S", 0.001)
    finished = []

    def start_nodes():
        with stop_signals.deferred():
            signal.raise_signal(signal.SIGTERM)
            finished.append(not wait_until(lambda: False, 0.1, 0.01))
            stop_signals.closing()

    with StopSignals() as stop_signals, pytest.raises(SystemExit, match="143"):
        start_nodes()
    assert finished == [True]
