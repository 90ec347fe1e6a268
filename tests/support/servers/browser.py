"""Headless Chromium, and the controls of the console."""

import shutil
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

pytest.importorskip("playwright", reason="needs the test-thorough extra")

from playwright.sync_api import Browser, Locator, Page, expect, sync_playwright

WAIT_MS = 60_000
PROGRAMS = ("chromium", "chromium-browser", "google-chrome")
FLAGS = [
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
]


@contextmanager
def chromium() -> Iterator[Browser]:
    """Start the installed browser, or skip the test if there is none."""
    program = next(filter(None, map(shutil.which, PROGRAMS)), None)
    if program is None:
        pytest.skip("Chromium is not on PATH; on Debian, run apt-get install chromium")
    expect.set_options(timeout=WAIT_MS)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=program, args=FLAGS)
        try:
            yield browser
        finally:
            browser.close()


def region(page: Page, name: str) -> Locator:
    return page.get_by_role("region", name=name, exact=True)


def press(page: Page, label: str, then: str) -> None:
    """Press a demo button with the keyboard once it is enabled, and wait for a heading."""
    button = page.get_by_role("button", name=label)
    expect(button).to_be_enabled()
    button.press("Enter")
    expect(region(page, "Demo").locator("h1")).to_contain_text(then)
