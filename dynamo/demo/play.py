"""Entry points of the scripted, terminal and web demos, including setup and cleanup."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from dynamo.client.errors import DynamoError
from dynamo.demo.records import Records
from dynamo.demo.script import Story, Teller
from dynamo.demo.signals import Stops
from dynamo.demo.stage import Stage

FRAME_S = 0.1


def script(
    records: Records, path: Path | None, timeout: float, write: Callable[[str], None] | None
) -> tuple[bool, dict[str, Any]]:
    """Run the scripted demo, printing through `write` if given. Return (passed, results)."""
    teller = Teller(write or (lambda line: None))
    with ExitStack() as opened:
        stops = opened.enter_context(Stops())
        stage = _opened(opened, stops, path, records)
        story = Story(stage, teller, timeout, stops.held)
        try:
            story.play()
        except DynamoError as error:
            teller.claim(False, str(error))
    passed = not teller.broken
    if passed:
        teller.say("All checks passed: no write was lost to the node crash or network partition.")
    else:
        teller.say('THE DEMO FAILED: see the lines marked with "!".', "!")
    teller.more(
        "The nodes were stopped and their data deleted."
        if path is None
        else f"The nodes were stopped. To reopen this ring, run: dynamo demo --path {path}"
    )
    results = {"held": passed, "seconds": round(teller.seconds, 1), **story.facts}
    return passed, results | {"broken": teller.broken}


def _opened(opened: ExitStack, stops: Stops, path: Path | None, records: Records) -> Stage:
    """Start the ring, deferring signals until its cleanup is registered."""
    with stops.held():
        stage = opened.enter_context(Stage(path, records))
        opened.callback(stops.closing)
    return stage


def live(records: Records, path: Path | None, program: str) -> tuple[bool, str]:
    """Run the interactive demo until the user quits. Return (passed, summary)."""
    from rich.console import Console
    from rich.live import Live

    from dynamo.demo.keys import Keyboard
    from dynamo.demo.live import Director
    from dynamo.demo.view import View

    with ExitStack() as opened:
        stops = opened.enter_context(Stops())
        stage = _opened(opened, stops, path, records)
        director = opened.enter_context(Director(stage, program))
        keyboard = opened.enter_context(Keyboard())
        screen = Live(
            console=Console(),
            screen=True,
            auto_refresh=False,
            redirect_stdout=False,
            redirect_stderr=False,
        )
        opened.enter_context(screen)
        opened.callback(stops.closing)
        while not director.over.is_set():
            screen.update(View(director.scene()), refresh=True)
            for key in keyboard.read(FRAME_S):
                director.press(key)
    return director.last_words(path)


def web(
    records: Records, path: Path | None, program: str, port: int, wait: Callable[[str], None]
) -> tuple[bool, str]:
    """Serve the demo until `wait`, which receives the link, returns. Return (passed, summary)."""
    from dynamo.admin.client import connect
    from dynamo.console.app import serve_console
    from dynamo.console.monitor import INTERVAL_S_MIN, Monitor
    from dynamo.demo.live import Director
    from dynamo.demo.tour import Tour
    from dynamo.web.serving import LOOPBACK, listen

    with ExitStack() as opened:
        listener = opened.enter_context(listen(LOOPBACK, port))
        stops = opened.enter_context(Stops())
        stage = _opened(opened, stops, path, records)
        admin = opened.enter_context(connect(stage.url, timeout=INTERVAL_S_MIN))
        monitor = opened.enter_context(Monitor(admin, INTERVAL_S_MIN))
        director = opened.enter_context(Director(stage, program))
        link = opened.enter_context(serve_console(monitor, listener, Tour(director)))
        opened.callback(stops.closing)
        wait(link)
    return director.last_words(path)
