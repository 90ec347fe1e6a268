// The ring: one band per replica, colored by node.

import { href } from "../api.js";
import { h, redraw } from "../dom.js";
import { number, percent } from "../format.js";
import { COLORS, card, color, legend, swatch } from "../parts.js";

const OUTER = 93;
const INNER = 52;
const HATCHING = {
  id: "hatching", width: 4, height: 4, patternUnits: "userSpaceOnUse", patternTransform: "rotate(45)",
};
let selected = null; // the node under the pointer or keyboard focus

function select(name) {
  selected = name;
  redraw();
}

/** The outline of part of a band. `from` and `to` are fractions of a turn. */
function sector(from, to, inner, outer) {
  const point = (turn, radius) => [Math.sin, (angle) => -Math.cos(angle)]
    .map((axis) => (radius * axis(2 * Math.PI * turn)).toFixed(2));
  // Two arcs per edge, because one cannot describe a full circle.
  const edge = (radius, sweep, end) => [(from + to) / 2, end]
    .map((turn) => `A${radius},${radius} 0 0 ${sweep} ${point(turn, radius)}`).join("");
  return `M${point(from, outer)}${edge(outer, 1, to)}L${point(to, inner)}${edge(inner, 0, from)}Z`;
}

/** The outlines of each node's replicas, and of the marks on moving partitions. */
function outlines(segments, n, partitions) {
  const band = (OUTER - INNER) / Math.max(n, ...segments.map(({ owners }) => owners.length));
  const owned = new Map();
  let moves = "";
  let from = 0;
  for (const { owners, moving, count } of segments) {
    const to = from + count / partitions;
    owners.forEach((name, i) => {
      const outline = sector(from, to, OUTER - band * (i + 0.9), OUTER - band * i);
      owned.set(name, (owned.get(name) ?? "") + outline);
    });
    if (moving) moves += sector(from, to, OUTER + 2, OUTER + 6);
    from = to;
  }
  return { owned, moves };
}

/** The whole ring, or one of `state.sites`. */
export function ring(state, site) {
  const { away, ring: { partitions } } = state;
  const { n, r, w } = site ?? state.ring;
  const { segments, under_replicated: under } = site ?? state;
  const nodes = state.nodes.filter((node) => !site || node.site === site.name);
  const { owned, moves } = outlines(segments, n, partitions);
  const many = state.nodes.length > COLORS;
  const paint = (name) => {
    const i = state.nodes.findIndex((node) => node.name === name);
    if (away.includes(name)) return "bad";
    return many ? (name === selected ? color(0) : `shade${i % 2}`) : color(i);
  };
  const hover = (name) => ({
    onpointerenter: () => select(name), onpointerleave: () => select(null),
  });
  const chosen = nodes.find(({ name }) => name === selected);
  const [value, caption] = chosen ? [percent(chosen.replica), "of all keys"]
    : under ? [number(under), "under-replicated"] : [number(partitions), "partitions"];
  const label = `${partitions} partitions, ${under} with a missing replica`;

  return card(site ? `Ring ownership in ${site.name}` : "Ring ownership", `N=${n}, R=${r}, W=${w}`,
    h("div.ring",
      h("svg", { viewBox: "-100 -100 200 200", role: "img", "aria-label": label },
        h("pattern", HATCHING, h("rect", { width: 2.4, height: 4 })),
        nodes.map(({ name }) => h("path", {
          d: owned.get(name),
          class: paint(name),
          opacity: chosen && name !== selected && 0.15,
          ...hover(name),
        }, h("title", name))),
        h("path.moving", { d: moves }),
        h("text.value", { y: 3 }, value),
        h("text", { y: 17 }, caption)),
      h("ul", { class: many && "many" }, nodes.map(({ name, replica, answers }) => h("li",
        h("a", {
          href: href("nodes", { node: name }),
          title: name,
          onfocus: () => select(name),
          onblur: () => select(null),
          onclick: () => select(null),
          ...hover(name),
        },
        swatch(paint(name)), h("span.name", name),
        h("span.muted", away.includes(name)
          ? (answers ? "unreachable" : "missing") : `${percent(replica)} of keys`)))))),
    legend(["bad", "Missing replica"], ["moving", "Moving partition"]),
    h("p.note", "A partition is a share of the keys, with one band per replica and the primary outside."));
}
