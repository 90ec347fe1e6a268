"""Writes result files and self-contained HTML reports."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from html import escape
from pathlib import Path

from dynamo.admin.output_files import write_output
from dynamo.bench.results.plots import Plot
from dynamo.bench.results.report import Report, Table
from dynamo.bench.results.summary import Json

STYLE = """
body { font: 15px/1.5 system-ui, sans-serif; color: #222; margin: 2rem auto; max-width: 64rem;
       padding: 0 1rem; background: #fff; }
h1 { font-size: 1.6rem; margin-bottom: .2rem } h2 { margin-top: 2.5rem; font-size: 1.25rem }
li { overflow-wrap: anywhere } h2 + p { font-size: 1.2rem; font-weight: 600 }
table { border-collapse: collapse; margin: 1rem 0; font-variant-numeric: tabular-nums;
        font-size: 13.5px }
th, td { padding: .25rem .6rem; text-align: right; border-bottom: 1px solid #e4e4e4;
         vertical-align: top }
th { border-bottom: 2px solid #999; white-space: nowrap } td.text, th.text { text-align: left }
.warning { color: #8a5a00 } .good { color: #00633f } .bad { color: #b00020; font-weight: 600 }
figure { margin: 1.5rem 0 } figure svg { width: 100%; height: auto }
figcaption { color: #555; font-size: 13.5px } .wide { overflow-x: auto }
pre { background: #f6f6f6; padding: .8rem; overflow-x: auto; font-size: 12.5px }
"""


RESULT_FILE, REPORT_FILE = "result.json", "report.html"
CLASSES = {True: "good", False: "bad", None: "warning"}
Section = tuple[Json, Report, list[Plot]]


def save(result: Json, folder: Path) -> Path:
    folder.mkdir(parents=True, exist_ok=True)
    write_output(folder / RESULT_FILE, json.dumps(result))
    return folder / RESULT_FILE


def write(sections: Sequence[Section], folder: Path, png: bool = False) -> list[Path]:
    """Write report.html, and with `png` an image of each plot. Return the paths."""
    folder.mkdir(parents=True, exist_ok=True)
    parts = [
        "<!doctype html><html lang='en'><head><meta charset='utf-8'>",
        "<meta name='viewport' content='width=device-width'>",
        f"<title>dynamo benchmark: {escape(sections[0][1].title)}</title>",
        f"<style>{STYLE}</style></head><body><h1>dynamo benchmark</h1>",
        *(part for section in sections for part in _section(*section)),
        "</body></html>\n",
    ]
    written = [folder / REPORT_FILE]
    write_output(written[0], "\n".join(parts))
    for number, (_, _, pictures) in enumerate(sections if png else (), 1):
        for picture in pictures:
            prefix = f"{number}-" if len(sections) > 1 else ""
            written.append(folder / f"{prefix}{picture.name}.png")
            written[-1].write_bytes(picture.render("png"))
    return written


def _section(result: Json, report: Report, pictures: list[Plot]) -> Iterator[str]:
    yield f"<h2>{escape(report.title)}</h2>"
    for good, text in report.verdicts:
        yield f"<p class='{CLASSES[good]}'>{escape(text)}</p>"
    yield from map(_table, report.tables)
    yield "<ul>" + "".join(f"<li>{escape(note)}</li>" for note in report.notes) + "</ul>"
    for picture in pictures:
        yield f"<figure>{picture.svg()}<figcaption>{escape(picture.caption)}</figcaption></figure>"
    names = ("ring", "machine", "versions", "peer_versions", "commit", "config")
    shown = json.dumps({name: result[name] for name in names if name in result}, indent=2)
    yield f"<details><summary>Conditions</summary><pre>{escape(shown)}</pre></details>"


def _table(table: Table) -> str:
    def row(cells: Sequence[str], tag: str) -> str:
        return "".join(
            f"<{tag}{' class=text' if number < table.text_columns else ''}>{escape(cell)}</{tag}>"
            for number, cell in enumerate(cells)
        )

    body = "".join(f"<tr>{row(cells, 'td')}</tr>" for cells in table.rows)
    head = f"<thead><tr>{row(table.names, 'th')}</tr></thead>"
    return f"<div class='wide'><table>{head}<tbody>{body}</tbody></table></div>"
