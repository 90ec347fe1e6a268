// Health, findings, ownership and reachability.

import { href } from "../api.js";
import { h } from "../dom.js";
import { duration, number, plural } from "../format.js";
import { LEVELS, card, eventList, findingList, stats, swatch, table } from "../parts.js";
import * as demo from "./demo.js";
import { matrix } from "./matrix.js";
import { ring } from "./ring.js";

const FINDINGS_SHOWN = 4;
const EVENTS_SHOWN = 6;

export const title = "Overview";
export const load = (state) => state.demo && demo.load(state.demo);

export function render({ state, data, lost }) {
  const pictures = h("div.columns", ring(state), matrix(state));
  return [
    state.demo
      ? [demo.render(state.demo, data), pictures, health(state, lost), findings(state)]
      : [health(state, lost), findings(state), pictures],
    h("div.optional", state.transfers.length > 0 && transfers(state)),
    card("Recent events", h("a", { href: href("events") }, "All events"),
      eventList(state.events.slice(0, EVENTS_SHOWN))),
  ];
}

function health({ verdict, message, nodes, metrics, hints, under_replicated: under }, lost) {
  const up = nodes.filter(({ answers }) => answers).length;
  return h("section.card.health", { "aria-label": "Health" },
    h("div.verdict", h("h1", swatch(LEVELS[verdict]), lost ? "unknown" : verdict),
      h("p.muted", lost ? `Last known state: ${verdict}; ${message}` : message)),
    stats(
      ["Nodes responding", lost ? "–" : `${up} of ${nodes.length}`, up < nodes.length && "bad"],
      ["Under-replicated partitions", number(under), under && "bad"],
      ["Pending hints", number(hints), hints && "warn"],
      ["Requests/s", number(metrics.requests)],
      ["Errors/s", number(metrics.errors), metrics.errors && "bad"],
      ["p99 latency", duration(metrics.p99)]));
}

function findings({ findings: all, checks }) {
  const passed = checks.filter(({ name }) => !all.some(({ check }) => check === name));
  const more = all.slice(FINDINGS_SHOWN);
  return card("Findings", all.length ? plural(all.length, "finding") : "No problems found",
    h("div",
      findingList(all.slice(0, FINDINGS_SHOWN)),
      more.length > 0 &&
        h("details", h("summary", plural(more.length, "more finding")), findingList(more))),
    h("details",
      h("summary", `${passed.length} of ${checks.length} checks passed`),
      h("ul.checks", passed.map(({ fine }) => h("li", swatch("good"), fine)))));
}

function transfers(state) {
  const columns = ["Action", ">Partition", "From → to", "Phase", ">Rows", ">Copied", ">Elapsed"];
  return card("Transfers", `${plural(state.changes.moving, "partition")} left to move`,
    table("Transfers in progress", columns, state.transfers));
}
