// The reachability matrix: a table, or a heat map for a large ring.

import { h } from "../dom.js";
import { card, legend } from "../parts.js";

const TABLE_NODES_MAX = 10;
const LABEL_CHARS = 6;
const CELL = 10;

/** Shorten long names by removing the words with which all of them start or end. */
function shorten(names) {
  if (names.every((name) => name.length <= LABEL_CHARS)) return names;
  let words = names.map((name) => name.match(/\d+|[a-z]+|./gi));
  const shared = (at) => words.every((each) => each.length > 1 && each.at(at) === words[0].at(at));
  while (shared(-1)) words = words.map((each) => each.slice(0, -1));
  while (shared(0)) words = words.map((each) => each.slice(1));
  return words.map((each, i) => (names[i].startsWith(each.join("")) ? "" : "…") + each.join(""));
}

const describe = (from, to, text) => `${from} to ${to}: ${text}${/\d$/.test(text) ? " ms" : ""}`;

export function matrix(state) {
  const { nodes, slow_ms: slow } = state.matrix;
  return card("Reachability", "Round trip in ms, from row to column",
    h("div.scroll.grow", { tabindex: 0, role: "group", "aria-label": "Links between nodes" },
      nodes.length > TABLE_NODES_MAX ? heatMap(state.matrix) : grid(state.matrix)),
    legend(["good", "Reachable"], ["warn", `Lossy or ≥ ${slow} ms`], ["bad", "Unreachable"],
      ["unknown", "No data"]),
    h("p.note", "Measured by each node's own probes.",
      state.sites.length > 1 && " The distance between sites does not count as slow.", nodes.length < state.nodes.length &&
      ` Showing ${nodes.length} of ${state.nodes.length} nodes, preferring those with findings.`));
}

function grid({ nodes, rows }) {
  const labels = shorten(nodes);
  const label = (i, scope) => h("th", { scope, title: nodes[i] }, labels[i]);
  return h("table.matrix",
    h("tr", h("td"), nodes.map((_, x) => label(x, "col"))),
    rows.map((row, y) => h("tr", label(y, "row"), row.map(([text, kind], x) =>
      h("td", { class: kind, title: x !== y && describe(nodes[y], nodes[x], text) },
        x !== y && text)))));
}

function heatMap({ nodes, rows }) {
  const labels = shorten(nodes);
  const margin = 6 + 5.5 * Math.max(...labels.map((label) => label.length));
  const size = margin + CELL * nodes.length;
  const down = rows.flat().filter(([, kind]) => kind === "bad").length;
  return h("svg.heat-map", {
    viewBox: `${-margin} ${-margin} ${size} ${size}`,
    role: "img",
    "aria-label": `${down} links are down. The page of each node lists its links.`,
  },
  labels.map((label, i) => [
    h("text", { x: -3, y: CELL * i + 7.5, "text-anchor": "end" }, label),
    h("text", { x: 3, y: CELL * i + 7.5, transform: "rotate(-90)" }, label),
  ]),
  rows.map((row, y) => row.map(([text, kind], x) => x !== y &&
    h("rect", { class: kind, x: CELL * x, y: CELL * y, width: CELL - 1, height: CELL - 1, rx: 1.5 },
      h("title", describe(nodes[y], nodes[x], text))))));
}
