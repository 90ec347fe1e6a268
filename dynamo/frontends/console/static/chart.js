// Line charts. They share one cursor, which follows the pointer or the arrow keys.

import { h, redraw } from "./dom.js";
import { clock } from "./format.js";
import { color, swatch } from "./parts.js";

const LEGEND_MAX = 6;
let cursor = null; // a Unix time, or null for the latest values

function moveCursor(time) {
  if (cursor !== time) redraw();
  cursor = time;
}

/** The next round number whose half is also round. */
function ceiling(value) {
  const unit = 10 ** Math.floor(Math.log10(value));
  return unit * [1, 2, 4, 6, 8, 10].find((step) => step * unit >= value * 0.999999);
}

function nearest(times, time) {
  const distances = times.map((each) => Math.abs(each - time));
  return distances.indexOf(Math.min(...distances));
}

/** Split a series at its gaps, and return the [x, y] points of each run. */
function runs(values, point) {
  const result = [[]];
  values.forEach((value, i) => (value == null ? result.push([]) : result.at(-1).push(point(i))));
  return result.filter((run) => run.length);
}

/**
 * Draw `series` of {name, color, values, now}. The vertical axis reaches at least `least`.
 * The legend shows `now`, the value of the last poll, because a point covers several polls.
 */
export function chart({ title, format, least }, { times, end, window }, series) {
  const top = ceiling(Math.max(least, ...series.map(({ values }) => Math.max(...values))));
  const x = (time) => (100 - (100 * (end - time)) / window).toFixed(2);
  const at = cursor == null ? times.length - 1 : nearest(times, cursor);
  const shown = ({ values, now }) => (cursor == null ? now : values[at]);
  const latest = (each) => shown(each) ?? -1;
  const named = series.length > LEGEND_MAX
    ? series.toSorted((a, b) => latest(b) - latest(a)).slice(0, LEGEND_MAX / 2)
      .map((each, rank) => ({ ...each, color: color(rank) }))
    : series;

  function line({ color, values }, faint) {
    const parts = runs(values, (i) => [x(times[i]), (100 - (100 * values[i]) / top).toFixed(1)]);
    const area = (run) => `M${run.join("L")}V100H${run[0][0]}Z`;
    return h("g", { class: faint ? "faint" : color },
      series.length === 1 && h("path.area", { d: parts.map(area).join("") }),
      h("path.line", { d: parts.map((run) => `M${run.join("L")}h0`).join("") }));
  }

  const plot = {
    viewBox: "0 0 100 100",
    preserveAspectRatio: "none",
    role: "img",
    tabindex: 0,
    "aria-label": `${title}. Use the arrow keys to read earlier values.`,
    onpointermove(event) {
      const box = event.currentTarget.getBoundingClientRect();
      moveCursor(times[nearest(times, end - (window * (box.right - event.clientX)) / box.width)]);
    },
    onkeydown(event) {
      const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
      if (step) moveCursor(times[at + step] ?? times[at]);
    },
    onpointerleave: () => moveCursor(null),
    onblur: () => moveCursor(null),
  };
  const marked = cursor != null && at >= 0;
  return h("div.chart",
    h("div.y-axis", [format(top), format(top / 2), "0"].map((text) => h("span", text))),
    h("svg", plot,
      h("path.grid", { d: "M0,0H100M0,50H100M0,100H100" }),
      named !== series && series.map((each) => line(each, true)),
      named.map((each) => line(each, false)),
      marked && h("path.cursor", { d: `M${x(times[at])},0V100` })),
    h("div.x-axis", [1, 0.5, 0].map((part) => h("span", clock(end - part * window)))),
    h("ul.legend",
      named !== series && h("li", `Highest of ${series.length}:`),
      named.map((each) =>
        h("li", swatch(each.color), each.name, h("strong", format(shown(each))))),
      marked && h("li", `at ${clock(times[at])}`)));
}
