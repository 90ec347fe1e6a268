"""Render a scene for a terminal of at least 80 by 24 characters.

Larger terminals show more events, and the ring next to the nodes. The palette avoids white, black,
yellow and blue so that it works on light and dark backgrounds. Colour is never the only signal.
"""

from __future__ import annotations

import shlex
import textwrap
from collections.abc import Sequence

from rich.console import Console, ConsoleOptions, RenderResult
from rich.text import Text

from dynamo.demo import scene as sc
from dynamo.demo.scene import Event, NodeDisplay, Scene, advice
from dynamo.demo.traffic import Rate

WIDE = 140  # minimum width for showing the ring next to the nodes
TALL = 30  # minimum height for blank lines between sections
TALLER = 34  # minimum height for the list of terms
LABEL = 10
NODES_WIDTH = 65

GOOD, BAD, QUIET, STRONG = "green", "bold red", "dim", "bold"
HINT, KEY, MARK = "magenta", "bold reverse", "cyan"
TONES = {sc.PLAIN: "", sc.GOOD: GOOD, sc.BAD: BAD}
STATES = {
    sc.UP: ("●", GOOD),
    sc.STARTING: ("◌", MARK),
    sc.BEHIND: ("◐", MARK),
    sc.SILENT: ("?", BAD),
    sc.KILLED: ("✗", BAD),
}
SIDES = ("A", "B")
SIDE_STYLES = (MARK, HINT)
WORDS = (
    ("hint", "a write stored for an unreachable replica, and delivered when it returns"),
    ("siblings", "concurrently written values of a key, kept until a client merges them"),
    ("replica", "one of the 3 nodes that store a partition, which is a fixed share of the keys"),
)
KEYS = (
    ("k", "kill"),
    ("r", "restart"),
    ("p", "partition"),
    ("h", "heal"),
    ("w", "load"),
    ("s", "siblings"),
    ("q", "quit"),
)


class View:
    """A scene to be rendered; it takes the whole height that it is given."""

    def __init__(self, scene: Scene) -> None:
        self.scene = scene

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        height = options.height or options.max_height
        for line in lines(self.scene, options.max_width, height):
            line.no_wrap, line.overflow = True, "ellipsis"
            yield line


def lines(scene: Scene, width: int, height: int) -> list[Text]:
    """Return the screen's lines. If space is short, the instructions are the last to be cut."""
    gap = [Text()] if height >= TALL else []
    top = [_title(scene, width), *gap]
    nodes, ring = _nodes(scene), _ring(scene)
    if width >= WIDE:
        top += _beside(nodes, NODES_WIDTH, ring)
    else:
        top += [*nodes, *gap, *ring]
    top += [*gap, *_load(scene, width), _cart(scene), _trials(scene)]
    words = [*_words(), Text()] if height >= TALLER and width >= 110 else []
    bottom = [*gap, *words, *_advice(scene, width), *gap, _keys(width), *_connect(scene)]
    room = height - len(top) - len(bottom)
    if room < 1:
        return [*top[: max(0, height - len(bottom))], *bottom][-height:]
    return [*top, *_events(scene.events, room), *bottom]


def _beside(left: list[Text], width: int, right: list[Text]) -> list[Text]:
    joined = []
    for at in range(max(len(left), len(right))):
        line = left[at].copy() if at < len(left) else Text()
        line.truncate(width - 1, overflow="ellipsis")
        line.pad_right(width - len(line))
        joined.append(line.append_text(right[at]) if at < len(right) else line)
    return joined


def _clock(at_s: float) -> str:
    minutes, seconds = divmod(int(at_s), 60)
    return f"{minutes}:{seconds:02}"


def _label(name: str) -> Text:
    return Text().append(f" {name:{LABEL}}", STRONG)


# --- nodes and ring ---------------------------------------------------------------------------


def _title(scene: Scene, width: int) -> Text:
    text = Text().append(" dynamo demo", STRONG)
    text.append("   5 nodes, 3 replicas per key, write quorum of 2")
    return text.append(_clock(scene.elapsed_s).rjust(width - len(text) - 1), QUIET)


def _nodes(scene: Scene) -> list[Text]:
    head = f" {'node':6}{'state':13}{'keys':>8}  {'hints for it':>12}   holds hints for"
    return [Text().append(head, QUIET), *(_node(node) for node in scene.nodes)]


def _node(node: NodeDisplay) -> Text:
    symbol, style = STATES[node.state]
    state = node.state
    if node.for_s is not None:
        state = f"{state} {node.for_s:.0f} s"
    elif node.side >= 0:
        state = f"{state}, side {SIDES[node.side]}"
    text = Text().append(f" {node.name:4}", STRONG)
    text.append(f"{symbol} {state:13}", SIDE_STYLES[node.side] if node.side >= 0 else style)
    text.append(f"{'–' if node.keys is None else format(node.keys, ','):>8}")
    text.append(
        f"  {node.hints_pending or '–':>12,}" if node.hints_pending else f"  {'–':>12}",
        _hint(node.hints_pending),
    )
    kept = " ".join(
        f"{hint_target} {count:,}"
        for hint_target, count in sorted(node.hints_held.items())
        if count
    )
    return text.append(f"   {kept or '–'}", _hint(bool(kept)))


def _hint(any_left: int) -> str:
    return HINT if any_left else QUIET


def _ring(scene: Scene) -> list[Text]:
    """Draw one column of replica numbers per partition, and mark the cart's partition."""
    owners = scene.owners
    rows = [_ring_head(scene)]
    labels = ("the ring", "(replica", "nodes)")
    nodes = {node.name: node for node in scene.nodes}
    for row, label in enumerate(labels):
        text = Text().append(f" {label:{LABEL}}", QUIET)
        for partition, names in enumerate(owners):
            node = nodes.get(names[row]) if row < len(names) else None
            text.append(*_cell(node, partition == scene.cart_partition))
        rows.append(text)
    return rows


def _ring_head(scene: Scene) -> Text:
    """Draw the cart's marker, with the caption on whichever side has room."""
    text = Text().append(" " * (LABEL + 1))
    caption, partition = "one column per partition", scene.cart_partition
    mark = "cart:7 ▼"
    if partition < 0:
        return text.append(caption, QUIET)
    if partition > len(caption) + len(mark):
        return text.append(caption, QUIET).append(mark.rjust(partition + 1 - len(caption)), STRONG)
    shown = (
        mark.rjust(partition + 1) if partition + 1 >= len(mark) else " " * partition + "▼ cart:7"
    )
    return text.append(shown, STRONG).append(f"  {caption}", QUIET)


def _cell(node: NodeDisplay | None, marked: bool) -> tuple[str, str]:
    """The number of a node, "✗" where it is dead."""
    if node is None:
        return " ", ""
    if node.state in (sc.KILLED, sc.SILENT):
        return "✗", BAD
    style = SIDE_STYLES[node.side] if node.side >= 0 else ""
    return node.name.removeprefix("n")[-1:], f"{style} {KEY if marked else ''}".strip()


# --- load and cart ----------------------------------------------------------------------------


def _load(scene: Scene, width: int) -> list[Text]:
    if scene.loaded < scene.records:
        return [_bar(scene, width), Text()]
    first = _label("load")
    if scene.load_on:
        first.append_text(_rate("writes", scene.writes)).append("    ")
        first.append_text(_rate("reads", scene.reads))
    else:
        first.append("paused", MARK)
    counts = scene.counts
    second = _label("")
    second.append(f"{counts.writes:,} writes acknowledged, ")
    second.append(f"{counts.failed:,} calls failed", BAD if counts.failed else "")
    if counts.wrong:
        second.append(f", {counts.wrong:,} WRONG", BAD)
    if scene.checked:
        second.append(", ").append(scene.checked, GOOD)
    return [first, second]


def _bar(scene: Scene, width: int) -> Text:
    cells = max(10, min(50, width - 42))
    full = scene.loaded * cells // max(1, scene.records)
    text = _label("loading").append("━" * full, GOOD).append("─" * (cells - full), QUIET)
    return text.append(f"  {scene.loaded:,} of {scene.records:,} cities")


def _rate(what: str, rate: Rate) -> Text:
    text = Text(f"{what} ").append(f"{rate.per_s:,.0f}/s", STRONG)
    if rate.p50_ms is not None and rate.p99_ms is not None:
        text.append(f"  p50 {rate.p50_ms:.1f} p99 {rate.p99_ms:,.0f} ms", QUIET)
    return text


def _cart(scene: Scene) -> Text:
    text = _label("cart:7")
    for number, value in enumerate(scene.cart):
        text.append("   |   " if number else "", QUIET)
        text.append(value, SIDE_STYLES[number % 2] if len(scene.cart) > 1 else "")
    return text.append(f"   ({scene.cart_note})" if scene.cart_note else "", QUIET)


def _trials(scene: Scene) -> Text:
    """Draw the outcomes of the updates on the small side of a network partition."""
    text = _label("side A" if scene.trials else "")
    for trial in scene.trials:
        option = "always_available=True" if trial.always_available else "default"
        text.append(f"{option}: ")
        text.append(f"{trial.failed} of {trial.total} failed   ", BAD if trial.failed else GOOD)
    return text


# --- the lower half ---------------------------------------------------------------------------


def _events(events: Sequence[Event], room: int) -> list[Text]:
    """The latest, oldest first, in exactly `room` lines."""
    rows = []
    for event in events[-room:]:
        text = Text().append(f" {_clock(event.at_s):>{LABEL - 1}} ", QUIET)
        rows.append(text.append(event.text, TONES[event.tone]))
    return rows + [Text()] * (room - len(rows))


def _words() -> list[Text]:
    return [
        _label("terms" if number == 0 else "").append(f"{word:10}").append(meaning, QUIET)
        for number, (word, meaning) in enumerate(WORDS)
    ]


def _advice(scene: Scene, width: int) -> list[Text]:
    """Draw the advice on exactly two lines, so that the layout is stable."""
    next_step = advice(scene)
    head = Text().append(" next ", KEY if next_step.key else QUIET).append(" " * (LABEL - 5))
    if next_step.key:
        head.append("press ").append(f" {next_step.key} ", KEY).append("  ")
    indent = " " * len(head)
    rows = textwrap.wrap(next_step.text, max(20, width - len(head) - 1))[:2]
    second = Text(indent).append(rows[1], STRONG) if len(rows) > 1 else Text()
    return [head.append(rows[0], STRONG), second]


def _keys(width: int) -> Text:
    text = _label("keys")
    for key, what in KEYS:
        text.append(f" {key} " if width >= 100 else key, KEY).append(f" {what}  ")
    return text


def _connect(scene: Scene) -> list[Text]:
    python = f'import dynamo; dynamo.connect("{scene.url}")["cart:7"]'
    shell = f"{scene.program} explain cart:7 --url {scene.url}"
    export = f"export DYNAMO_KEY={shlex.quote(scene.key_file)}"
    commands = {"first": export, "Python": python, "shell": shell}
    return [_label(name).append(command, MARK) for name, command in commands.items()]
