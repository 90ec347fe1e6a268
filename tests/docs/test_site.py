"""`.ci/site` builds the manual as a web site that shows what GitHub shows."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from html.parser import HTMLParser
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

import pytest
from markdown_it import MarkdownIt

from tests.support.docs.links import links
from tests.support.docs.pages import DOCS, ROOT
from tests.support.plugins.shared_builds import shared_build
from tests.support.servers.browser import WAIT_MS, chromium, expect

pytest.importorskip("zensical", reason="needs the test-thorough extra")
pytestmark = [pytest.mark.timeout(600), pytest.mark.heavy]

# Elements that one renderer adds for layout, highlighting or permanent links.
DECORATION = {"p", "div", "span"}
ADDED_LINK = re.compile(r'<a (?:class="headerlink"|[^>]*id="__skip").*?</a>', re.DOTALL)


class Outline(HTMLParser):
    """The words and tags of an HTML fragment, without attributes."""

    def __init__(self, html: str) -> None:
        super().__init__()
        self._parts: list[str] = []
        self.feed(html)
        self.words = "".join(self._parts).split()

    def handle_starttag(self, tag: str, attrs: object) -> None:
        if tag not in DECORATION:
            self._parts.append(f" <{tag}> ")

    def handle_endtag(self, tag: str) -> None:
        if tag not in DECORATION:
            self._parts.append(f" </{tag}> ")

    def handle_data(self, data: str) -> None:
        self._parts.append(data)


def build(checkout: Path) -> subprocess.CompletedProcess[str]:
    """Build the pages in `checkout`, with a copy of the script."""
    shutil.copytree(ROOT / ".ci", checkout / ".ci")
    return subprocess.run([sys.executable, checkout / ".ci/site"], capture_output=True, text=True)


@pytest.fixture(scope="module")
def checkout() -> Path:
    def build_manual(folder: Path) -> None:
        shutil.copytree(DOCS, folder / "dynamo/docs")
        done = build(folder)
        assert done.returncode == 0, done.stdout + done.stderr

    return shared_build("site", build_manual)


@pytest.fixture
def url(checkout: Path) -> Iterator[str]:
    handler = partial(SimpleHTTPRequestHandler, directory=checkout / "build/site")
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()


def html_of(checkout: Path, page: Path) -> str:
    return (checkout / "build/site" / page.with_suffix(".html")).read_text("utf-8")


def test_the_build_writes_only_its_output(checkout: Path) -> None:
    def files(folder: Path) -> set[Path]:
        return {path.relative_to(folder) for path in folder.rglob("*")}

    assert {path.name for path in checkout.iterdir()} == {".ci", "build", "dynamo"}
    assert files(checkout / ".ci") == files(ROOT / ".ci")
    assert files(checkout / "dynamo/docs") == files(DOCS)


def test_every_page_renders_as_in_commonmark(checkout: Path) -> None:
    for page in sorted(DOCS.rglob("*.md")):
        html = html_of(checkout, page.relative_to(DOCS))
        article = re.search(r"<article[^>]*>(.*)</article>", html, re.DOTALL)[1]
        expected = MarkdownIt().enable("table").render(page.read_text("utf-8"))
        assert Outline(ADDED_LINK.sub("", article)).words == Outline(expected).words, page


def test_the_next_links_visit_every_page_in_the_order_of_the_index(checkout: Path) -> None:
    index = [DOCS / link for link in links(DOCS / "index.md") if "#" not in link]
    # A page that is also a starting point or a task belongs to its later entry.
    expected = [page for at, page in enumerate(index) if page not in index[at + 1 :]]
    page = DOCS / "index.md"
    for following in expected:
        link = re.search(r'rel="next" href="(.*?)"', html_of(checkout, page.relative_to(DOCS)))
        page = (page.parent / link[1]).resolve().with_suffix(".md")
        assert page == following
    assert {DOCS / "index.md", *expected} == {*DOCS.rglob("*.md")}


@pytest.mark.parametrize("link", ["missing.md", "index.md#missing"])
def test_a_broken_link_fails_the_build(link: str, tmp_path: Path) -> None:
    (tmp_path / "dynamo/docs").mkdir(parents=True)
    (tmp_path / "dynamo/docs/index.md").write_text(f"# Manual\n\n[link]({link})\n")
    done = build(tmp_path)
    assert done.returncode == 1
    assert link in re.sub(r"\x1b\[[\d;]*m", "", done.stdout + done.stderr)
    assert not (tmp_path / "build").exists()


@pytest.mark.net
def test_search_pictures_and_highlighting_work_without_other_hosts(url: str) -> None:
    requested = []
    with chromium() as browser:
        page = browser.new_page()
        page.set_default_timeout(WAIT_MS)
        page.on("request", lambda request: requested.append(request.url))
        page.goto(f"{url}getting-started/concepts.html")
        assert page.locator("article img").first.evaluate("image => image.naturalWidth") > 0
        page.goto(f"{url}developing/client.html")
        expect(page.locator("article .highlight .kn").first).to_be_visible()
        # The button does nothing until the search dialog has been loaded.
        page.get_by_role("combobox", include_hidden=True).wait_for(state="attached")
        page.get_by_role("button", name="Search").first.click()
        page.get_by_role("combobox").fill("rolling upgrade")
        result = page.locator("a[href*='restart-and-upgrade.html']", has=page.locator("mark"))
        expect(result.first).to_be_visible()
    assert [address for address in requested if not address.startswith(url)] == []
