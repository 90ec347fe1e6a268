"""Entry points of the scripted, terminal and web demos, including setup and cleanup."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from dynamo.client.errors import DynamoError
from dynamo.demo.records import Records
from dynamo.demo.ring import DemoRing
from dynamo.demo.script import Scenario, Transcript
from dynamo.demo.signals import StopSignals

FRAME_S = 0.1


def script(
    records: Records, path: Path | None, timeout: float, write: Callable[[str], None] | None
) -> tuple[bool, dict[str, Any]]:
    """Run the scripted demo, printing through `write` if given. Return (passed, results)."""
    transcript = Transcript(write or (lambda line: None))
    with ExitStack() as opened:
        stop_signals = opened.enter_context(StopSignals())
        demo_ring = _opened(opened, stop_signals, path, records)
        scenario = Scenario(demo_ring, transcript, timeout, stop_signals.deferred)
        try:
            scenario.play()
        except DynamoError as error:
            transcript.check(False, str(error))
    passed = not transcript.failures
    if passed:
        transcript.print(
            "All checks passed: no write was lost to the node crash or network partition."
        )
    else:
        transcript.print('THE DEMO FAILED: see the lines marked with "!".', "!")
    transcript.print_continuation(
        "The nodes were stopped and their data deleted."
        if path is None
        else f"The nodes were stopped. To reopen this ring, run: dynamo demo --path {path}"
    )
    results = {"held": passed, "seconds": round(transcript.seconds, 1), **scenario.results}
    return passed, results | {"broken": transcript.failures}


def _opened(
    opened: ExitStack, stop_signals: StopSignals, path: Path | None, records: Records
) -> DemoRing:
    """Start the ring, deferring signals until its cleanup is registered."""
    with stop_signals.deferred():
        demo_ring = opened.enter_context(DemoRing(path, records))
        opened.callback(stop_signals.closing)
    return demo_ring


def live(records: Records, path: Path | None, program: str) -> tuple[bool, str]:
    """Run the interactive demo until the user quits. Return (passed, summary)."""
    from rich.console import Console
    from rich.live import Live

    from dynamo.demo.keys import Keyboard
    from dynamo.demo.live import DemoController
    from dynamo.demo.view import View

    with ExitStack() as opened:
        stop_signals = opened.enter_context(StopSignals())
        demo_ring = _opened(opened, stop_signals, path, records)
        controller = opened.enter_context(DemoController(demo_ring, program))
        keyboard = opened.enter_context(Keyboard())
        screen = Live(
            console=Console(),
            screen=True,
            auto_refresh=False,
            redirect_stdout=False,
            redirect_stderr=False,
        )
        opened.enter_context(screen)
        opened.callback(stop_signals.closing)
        while not controller.over.is_set():
            screen.update(View(controller.scene()), refresh=True)
            for key in keyboard.read(FRAME_S):
                controller.press(key)
    return controller.summary(path)


def web(
    records: Records, path: Path | None, program: str, port: int, wait: Callable[[str], None]
) -> tuple[bool, str]:
    """Serve the demo until `wait`, which receives the link, returns. Return (passed, summary)."""
    from dynamo.admin.client import connect
    from dynamo.demo.live import DemoController
    from dynamo.demo.tour import Tour
    from dynamo.frontends.asgi.serving import LOOPBACK, listen
    from dynamo.frontends.console.app import serve_console
    from dynamo.frontends.console.monitor import INTERVAL_S_MIN, Monitor

    with ExitStack() as opened:
        listener = opened.enter_context(listen(LOOPBACK, port))
        stop_signals = opened.enter_context(StopSignals())
        demo_ring = _opened(opened, stop_signals, path, records)
        admin = opened.enter_context(connect(demo_ring.ring.url, timeout=INTERVAL_S_MIN))
        monitor = opened.enter_context(Monitor(admin, INTERVAL_S_MIN))
        controller = opened.enter_context(DemoController(demo_ring, program))
        link = opened.enter_context(serve_console(monitor, listener, Tour(controller)))
        opened.callback(stop_signals.closing)
        wait(link)
    return controller.summary(path)
