"""The page in headless Chromium. The commands run from an installed wheel."""

import os
import re
import shlex
import signal
import subprocess
import sys
import threading
from contextlib import contextmanager

import pytest

import dynamo
import dynamo.admin
from dynamo.admin.connection import AdminConnection
from tests.support.builds import wheel
from tests.support.fakes.large_ring import LargeFakeRing, console_of
from tests.support.fakes.site_ring import SiteFakeRing
from tests.support.servers.browser import WAIT_MS, chromium, expect, press, region
from tests.support.servers.serving import served

pytestmark = [pytest.mark.net, pytest.mark.timeout(400), pytest.mark.heavy]

MARKUP = "<script>window.ran = 1</script><img src=x onerror='window.ran = 1'>"
# The demo's totals of pending hints: over the nodes, in the chart's legend and under "Health".
HINT_TOTALS = r"""() =>
  [".network .tile > .note", ".demo .legend strong", ".health div:nth-child(3) dd"]
  .map((selector) => [...document.querySelectorAll(selector)]
    .reduce((sum, each) => sum + Number(each.textContent.replace(/\D/g, "")), 0))"""


@pytest.fixture(scope="module")
def browser():
    with chromium() as started:
        yield started


@pytest.fixture(scope="module")
def installed(browser):
    return wheel.install()


@pytest.fixture
def page(browser):
    """A page that fails the test on a script error or a violation of the security policy."""
    opened, errors = browser.new_page(), []
    opened.set_default_timeout(WAIT_MS)
    opened.on("pageerror", lambda error: errors.append(error.stack))
    opened.on("console", lambda message: errors.append(message.text))
    yield opened
    opened.close()
    assert [error for error in errors if not error.startswith("Failed to load resource")] == []


@pytest.fixture
def ring(page, installed):
    """Five real nodes, whose console is open in `page`."""
    with (
        dynamo.local(nodes=5) as started,
        served("console", "--url", started.url, "--interval", "1s", **installed) as link,
    ):
        page.goto(link)
        expect(region(page, "Health")).to_contain_text("5 of 5")
        yield started


def follow(page, name):
    page.get_by_role("link", name=name, exact=True).first.press("Enter")


def assert_fits(page):
    for width in (400, 1280):
        page.set_viewport_size({"width": width, "height": 800})
        assert page.evaluate("document.documentElement.scrollWidth") <= width


def test_the_whole_demo_by_keyboard(page, installed):
    options = installed | {"env": installed["env"] | {"DYNAMO_KEY": "another-ring.key"}}
    with served("demo", "--web", "--records", "400", **options) as link:
        page.goto(link)
        demo = region(page, "Demo")
        hints = demo.locator(".legend strong")
        carts = demo.locator(".cart", has_text="Replica of").locator(".version")
        expect(carts).to_have_text(["tea"] * 3)
        expect(page.get_by_role("button", name="Heal")).to_be_disabled()

        press(page, "Kill a node", then="n3 is down")
        expect(region(page, "Findings")).to_contain_text("n3 is down")
        expect(hints).to_have_text(re.compile(r"\d{3}"))
        expect(page.get_by_role("button", name="Kill a node")).to_be_focused()
        press(page, "Restart it", then="All hints were delivered")
        expect(hints).to_have_text("0")

        press(page, "Partition the network", then="The network is partitioned")
        expect(region(page, "Findings")).to_contain_text("n1 n2 | n3 n4 n5")
        expect(demo.locator(".trials .bad")).to_contain_text("of 20 failed by default")
        press(page, "Write on both sides", then="Both sides accepted")
        expect(demo.locator(".trials .good")).to_contain_text("20 of 20 succeeded")
        expect(carts).to_have_text(["tea, milk", "tea, jam", "tea, jam"])
        assert_fits(page)
        assert len(set(page.evaluate(HINT_TOTALS))) == 1
        follow(page, "Inspect cart:7")
        expect(region(page, "Siblings").locator("pre")).to_have_count(2)
        expect(region(page, "Replicas").get_by_text("stale")).to_have_count(3)
        page.go_back()

        press(page, "Heal the network", then="kept, as siblings")
        expect(carts).to_have_count(6)
        press(page, "Resolve the conflict", then="items from both sides")
        expect(carts).to_have_text([re.compile("(?=.*tea)(?=.*milk)(?=.*jam)")] * 3)
        follow(page, "Events")
        expect(region(page, "Timeline")).to_contain_text("no acknowledged write is lost")
        expect(region(page, "Timeline")).not_to_contain_text("keys failed")
    expect(page.get_by_role("alert")).to_contain_text("Lost contact with the console process")


@contextmanager
def stalling(pid):
    """Keep a process stopped for most of the time, as CPU steal would."""
    done = threading.Event()

    def stall():
        while not done.wait(0.05):
            os.kill(pid, signal.SIGSTOP)
            done.wait(0.35)
            os.kill(pid, signal.SIGCONT)

    thread = threading.Thread(target=stall)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def test_a_lagging_node_a_cut_link_a_killed_node_and_a_lost_ring_are_named(page, ring):
    findings, connection = region(page, "Findings"), AdminConnection(ring.url, None)
    nodes = connection.nodes()
    with stalling(ring._process("n2").pid):
        expect(findings).to_contain_text("n2 is slow")

    connection.transport.faults({"n1": ["n4"], "n4": ["n1"]}, nodes, 10)
    expect(findings).to_contain_text("n1 and n4 cannot reach each other")
    expect(page.get_by_title("n1 to n4")).to_have_class("bad")
    connection.transport.faults({}, nodes, 10)

    ring.kill("n5")
    expect(findings).to_contain_text("n5 is down")
    command = f"dynamo cluster remove n5 --url {shlex.quote(ring.url)}"
    expect(findings.get_by_text(command, exact=True)).to_have_count(1)
    url = findings.get_by_title(ring.url).last
    assert url.evaluate("url => url.clientWidth < url.scrollWidth / 2")
    findings.get_by_text(command, exact=True).click()
    assert page.evaluate("getSelection().toString()") == command
    expect(page.locator(".ring path.bad")).to_have_text("n5")

    follow(page, "Events")
    timeline = region(page, "Timeline")
    page.get_by_label("Node").select_option("n5")
    expect(timeline).not_to_contain_text("n2 is slow")
    expect(timeline).to_contain_text("n5 is down")
    page.get_by_label("Type").select_option("Ring changes")
    expect(timeline).to_contain_text("No matching events")
    follow(page, "Events")
    expect(page.get_by_label("Type")).to_have_value("")
    page.get_by_label("Text").fill("CANNOT REACH")
    page.keyboard.press("Enter")
    expect(timeline).not_to_contain_text("n5 is down")
    expect(timeline).to_contain_text("n1 and n4 cannot reach each other")
    follow(page, "Overview")

    for name in ("n1", "n2", "n3", "n4"):
        ring.kill(name)
    expect(page.get_by_role("alert")).to_contain_text("Lost contact with the ring")
    expect(page.get_by_role("banner")).to_contain_text("disconnected")
    expect(region(page, "Health").locator("h1")).to_have_text("unknown")
    ring.start("n1")
    expect(page.get_by_role("alert")).to_be_empty()
    expect(region(page, "Health")).to_contain_text("1 of 5")
    expect(region(page, "Recent events")).to_contain_text(
        "Lost contact with the ring resolved after"
    )


def test_markup_in_keys_and_values_is_text(page, ring):
    with ring.client(w="all") as kv:
        kv.bucket("shop").put(MARKUP, MARKUP)
        kv.bucket("shop").put(MARKUP, "x" * 1500, context=None)
    follow(page, "Buckets")
    follow(page, "shop")
    follow(page, MARKUP)
    expect(region(page, "Siblings").get_by_text(MARKUP, exact=True)).to_be_visible()
    expect(region(page, "Summary").locator("h2")).to_have_text(MARKUP)
    expect(region(page, "Summary").locator(".badge")).to_have_text(["conflict: 2 siblings"])
    assert page.locator("main script, main img").count() == 0
    assert page.evaluate("window.ran") is None
    assert_fits(page)

    # Typed input survives a refresh.
    page.get_by_label("Key", exact=True).fill("absent")
    expect(page.locator("footer")).not_to_have_text(page.locator("footer").inner_text())
    page.keyboard.press("Enter")
    expect(region(page, "Summary")).to_contain_text("never written")


def test_a_group_is_browsed_in_order_and_a_join_is_followed(page, installed):
    with (
        dynamo.local(nodes=3, transfer_bytes_per_s=30_000) as ring,
        dynamo.admin.connect(ring.url) as admin,
        served("console", "--url", ring.url, "--interval", "1s", **installed) as link,
    ):
        with ring.client(w="all") as kv:
            kv.put_many({f"k{i}": "x" * 2000 for i in range(300)})
            kv.bucket("chat").group(MARKUP).put_many(dict.fromkeys([*range(30), MARKUP], MARKUP))
        page.goto(link)
        follow(page, "Buckets")
        follow(page, "chat")
        follow(page, MARKUP)
        keys = region(page, "Rows").locator("tbody a")
        expect(keys).to_have_text([f"int:{i}" for i in range(25)])
        assert_fits(page)
        follow(page, "Next page")
        expect(keys).to_have_text([*(f"int:{i}" for i in range(25, 30)), MARKUP])
        assert page.locator("main script, main img").count() == 0
        follow(page, "int:27")
        expect(region(page, "Value").locator("pre")).to_have_text(MARKUP)

        follow(page, "Overview")
        changes = region(page, "Ring changes")
        name = ring.add_node()
        expect(changes).to_contain_text("n4not joined")
        admin.join(name)
        expect(changes).to_contain_text("join n4staged")
        admin.commit(admin.plan())
        expect(changes).to_contain_text(re.compile(r"KiB of about \d+ KiB copied.*About .* left"))
        expect(changes.get_by_role("progressbar", name="n4 joins")).to_have_count(1)
        expect(changes).not_to_contain_text("propose")
        assert_fits(page)
        expect(changes).to_contain_text(re.compile(r"done.*100%[45]\d\d KiB copied"))
        group = region(page, "Recent events").locator("details", has_text="Change finished")
        group.locator("summary").press("Enter")
        expect(page.locator("footer")).not_to_have_text(page.locator("footer").inner_text())
        expect(group.get_by_text("Change started: n4 joins")).to_be_visible()


@pytest.mark.parametrize("name", ["n{}", "dynamo-{}.dynamo.production.svc.cluster.local"])
def test_fifty_nodes_fit_both_widths(page, name):
    with console_of(LargeFakeRing(50, name)) as link:
        page.goto(link)
        expect(page.locator(".heat-map rect.bad")).to_have_count(49)
        assert len(set(page.locator(".heat-map text").all_text_contents())) == 50
        expect(region(page, "Ring changes")).to_contain_text("1.0 MiB")
        assert_fits(page)
        follow(page, "Nodes")
        expect(page.locator("tbody tr").first).to_contain_text(f"{name.format(50)}down")
        expect(region(page, "Disk used")).to_contain_text("25%")
        assert_fits(page)
        follow(page, name.format(2))
        expect(region(page, "Links").locator("tbody tr")).to_have_count(49)
        expect(region(page, "Anti-entropy lag")).to_contain_text("7 s")
        region(page, "Requests").get_by_role("img").press("ArrowLeft")
        expect(page.locator(".cursor")).to_have_count(7)
        assert_fits(page)


def test_the_page_needs_the_token_once_and_loads_only_from_its_server(page):
    requests = []
    page.on("request", lambda request: requests.append(request.url))
    with console_of(LargeFakeRing(6)) as link:
        base, _, token = link.partition("#token=")
        page.goto(base)
        expect(page.get_by_role("alert")).to_contain_text("Access token required")
        page.goto(link)
        expect(region(page, "Health")).to_contain_text("n6 is down")
        page.emulate_media(color_scheme="dark")
        page.reload()
        expect(region(page, "Health")).to_have_css("background-color", "rgb(22, 28, 40)")
    assert all(url.startswith(base) and token not in url for url in [page.url, *requests])


def test_sites_and_their_lag_are_shown(page):
    fake = SiteFakeRing()
    fake.nodes["n4"].state = fake.nodes["n5"].state = "down"
    with console_of(fake) as link:
        page.goto(link)
        rows = region(page, "Sites").get_by_role("row")
        expect(rows.filter(has_text="eu")).to_contain_text("all keys available")
        expect(rows.filter(has_text="1 of 3")).to_contain_text("some keys unavailable")
        expect(region(page, "Sites")).to_contain_text("eu has every write from us older than 13 s")
        expect(region(page, "Ring ownership in us").get_by_role("link")).to_have_count(3)
        assert_fits(page)
        follow(page, "Nodes")
        members = page.get_by_role("group", name="Members").get_by_role("row")
        expect(members.filter(has_text="n6")).to_contain_text("· us")


def test_siblings_are_found_from_the_overview_and_can_be_told_apart(page, ring):
    pairs = {"long": ["x" * 3000 + end for end in ("one", "two")], "typed": [42, "42"]}
    pairs["huge"] = ["x" * 9000 + end for end in "12"]
    with ring.client(w="all") as kv:
        for key, values in pairs.items():
            for value in values:
                kv.bucket("shop").put(key, value, context=None)
    expect(region(page, "Findings")).to_contain_text("Unresolved siblings")
    expect(region(page, "Findings")).not_to_contain_text("No problems found")
    follow(page, "List the keys")
    for key, expected in (("long", [r"xtwo", r"xone"]), ("typed", ['^"42"$', "^42$"])):
        follow(page, key)
        expect(region(page, "Siblings").locator("pre")).to_have_text([*map(re.compile, expected)])
        page.go_back()
    follow(page, "huge")
    expect(region(page, "Summary").locator("code")).to_contain_text("dynamo siblings huge")


def test_a_copied_command_and_the_form_address_the_shown_key(page, ring):
    keys = ["a  b", "a\nb", "a\N{NO-BREAK SPACE}b", "a b", "ab"]
    with ring.client(w="all") as kv:
        kv.put_many({key: f"value {number}" for number, key in enumerate(keys)})
    page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    follow(page, "Buckets")
    links, shown = region(page, "Keys and groups").locator(".keys a"), set()
    expect(links).to_have_count(len(keys))
    for link in [each.get_attribute("href") for each in links.all()]:
        page.evaluate("link => location.hash = link", link)
        page.reload()
        value = region(page, "Value").locator("pre").inner_text()
        page.get_by_role("button", name="Inspect").click()
        expect(region(page, "Value").locator("pre")).to_have_text(value)
        region(page, "Summary").locator("code").click()
        page.keyboard.press("Control+C")
        _, *words = shlex.split(page.evaluate("navigator.clipboard.readText()"))
        command = [sys.executable, "-m", "dynamo", *words]
        assert subprocess.check_output(command, text=True).strip() == value
        shown.add(value)
    assert len(shown) == len(keys)


def test_back_returns_to_the_same_place_in_a_sorted_list(page, ring):
    keys = [f"{'customer/' * 4}{number:04}" for number in range(200)]
    with ring.client(w="all") as kv:
        kv.put_many(dict.fromkeys(keys, 1))
    page.set_viewport_size({"width": 1280, "height": 500})
    follow(page, "Buckets")
    links = region(page, "Keys and groups").locator(".keys a")
    for count in (50, 100):
        expect(links).to_have_count(count)
        page.get_by_role("button", name="Load more").click()
    expect(links).to_have_count(150)
    listed = links.all_inner_texts()
    assert listed == sorted(listed)
    assert links.last.evaluate("link => link.scrollWidth <= link.clientWidth")
    links.last.scroll_into_view_if_needed()
    top = page.evaluate("scrollY")
    links.last.click()
    expect(region(page, "Summary")).to_be_visible()
    page.go_back()
    expect(links).to_have_text(listed)
    assert page.evaluate("scrollY") == top > 0


def test_an_outage_is_summarized_by_its_worst_event_and_a_listing_recovers(page, installed):
    with (
        dynamo.local(nodes=3, n=2, durability="fsync") as ring,
        served("console", "--url", ring.url, "--interval", "1s", **installed) as link,
    ):
        with ring.client(w="all") as kv:
            kv.put_many({f"k{number}": 1 for number in range(30)})
        page.goto(link)
        for name in ("n2", "n3"):
            ring.stop(name)
        expect(region(page, "Findings")).to_contain_text("no key can be written")
        follow(page, "Buckets")
        keys = region(page, "Keys and groups")
        expect(keys).to_contain_text("Incomplete")
        ring.start("n2")
        expect(keys.locator(".keys a")).to_have_count(30)
        follow(page, "Events")
        timeline = region(page, "Timeline")
        expect(timeline.get_by_text("n3 is down", exact=True).first).to_be_attached()
        ring.start("n3")
        summary = timeline.locator("summary", has_text="resolved after")
        expect(summary).to_contain_text("no key can be written")

        for name in ("n1", "n2", "n3"):
            ring.stop(name)
        for name in ("n1", "n2", "n3"):
            ring.start(name)
            expect(timeline).to_contain_text(f"{name} restarted")
        expect(page.get_by_role("status")).to_contain_text("healthy")
        assert "lost writes" not in timeline.text_content()


def test_an_old_link_in_another_tab_locks_out_neither(browser):
    with console_of(LargeFakeRing(6)) as link, browser.new_context() as context:
        first, second = context.new_page(), context.new_page()
        first.goto(link)
        expect(region(first, "Health")).to_be_visible()
        second.goto(link.partition("#")[0] + "#token=outdated")
        expect(region(second, "Health")).to_be_visible()
        first.reload()
        expect(region(first, "Health")).to_be_visible()
