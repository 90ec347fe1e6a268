"""Regenerate the README's screenshot from a real demo: `python -m tests.tools.screenshot`."""

import io

from PIL import Image
from playwright.sync_api import expect

from tests.support.docs.pages import DOCS
from tests.support.servers.browser import chromium, press, region
from tests.support.servers.serving import served

PICTURE = DOCS / "operating/console.png"
WIDTH = 1280
STEP_MS = 15_000  # long enough for each step to show in the chart


def main() -> None:
    with chromium() as browser, served("demo", "--web", "--records", "400") as link:
        page = browser.new_page(viewport={"width": WIDTH, "height": 1000}, device_scale_factor=1.5)
        page.goto(link)
        for label, heading in (
            ("Kill a node", "is down"),
            ("Restart it", "delivered"),
            ("Partition the network", "is partitioned"),
            ("Write on both sides", "accepted"),
        ):
            page.wait_for_timeout(STEP_MS)
            press(page, label, then=heading)
        expect(region(page, "Demo").get_by_text("tea, jam", exact=True)).to_have_count(3)
        page.locator(":focus").blur()
        height = region(page, "Health").bounding_box()["y"] - 1
        png = page.screenshot(clip={"x": 0, "y": 0, "width": WIDTH, "height": height})
    Image.open(io.BytesIO(png)).save(PICTURE, optimize=True)
    print(f"Wrote {PICTURE}")


if __name__ == "__main__":
    main()
