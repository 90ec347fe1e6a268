// Health, findings, ownership and reachability.

import { href } from "../api.js";
import { h } from "../dom.js";
import { duration, number, plural } from "../format.js";
import { LEVELS, badge, card, findingList, stats, swatch, table } from "../parts.js";
import { changes } from "./changes.js";
import * as demo from "./demo.js";
import { eventList } from "./events.js";
import { matrix } from "./matrix.js";
import { ring } from "./ring.js";

const FINDINGS_SHOWN = 4;
const EVENTS_SHOWN = 6;
const SITE_CLIENTS = new Map([
  [true, ["good", "all keys available"]],
  [false, ["bad", "some keys unavailable"]],
  [null, ["bad", "no response"]],
]);

export const title = "Overview";
export const load = (state) => state.demo && demo.load(state.demo);

export function render({ state, data, lost }) {
  const multiSite = state.sites.length > 1;
  const rings = multiSite
    ? state.sites.filter(({ r }) => r).map((site) => ring(state, site)) : ring(state);
  const pictures = h("div.columns", rings, matrix(state));
  return [
    state.demo
      ? [demo.render(state, data), pictures, health(state, lost), changes(state), findings(state)]
      : [health(state, lost), changes(state), h("div.optional", multiSite && sites(state)),
        findings(state), pictures],
    card("Recent events", h("a", { href: href("events") }, "All events"),
      eventList(state, state.events, EVENTS_SHOWN)),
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

function sites({ sites: all, nodes, lag }) {
  const up = (name) => nodes.filter(({ site, state }) => site === name && state === "up").length;
  const rows = all.map(({ name, state, nodes: members, n, r, w, available }) => [
    name, state, `${up(name)} of ${members.length}`, `${n}`, `${r || "–"}`, `${w || "–"}`,
    state === "serving" ? badge(...SITE_CLIENTS.get(available)) : badge("info", "refused"),
  ]);
  return card("Sites", "Lag is an upper bound at the time of the last update",
    table("Sites", ["Site", "State", ">Nodes up", ">N", ">R", ">W", "Clients"], rows),
    h("ul.findings", lag.map(({ seconds, blockers, message }) => h("li",
      badge(seconds === null || blockers.length ? "warn" : "good", "lag"), h("p", message)))));
}

function findings({ findings: all, checks, conflicts }) {
  const passed = checks.filter(({ name }) => !all.some(({ check }) => check === name));
  const more = all.slice(FINDINGS_SHOWN);
  const count = all.length + Boolean(conflicts);
  return card("Findings", count ? plural(count, "finding") : "No problems found",
    h("div",
      conflicts && h("ul.findings", h("li", badge("warn", "warning"), h("div",
        h("p", h("strong", `Unresolved siblings in ${conflicts}`),
          h("span.muted", "; without a merge function, a read raises ConflictError.")),
        h("p", h("a", { href: href("conflicts") }, "List the keys"))))),
      findingList(all.slice(0, FINDINGS_SHOWN)),
      more.length > 0 &&
        h("details", h("summary", plural(more.length, "more finding")), findingList(more))),
    h("details",
      h("summary", `${passed.length} of ${checks.length} checks passed`),
      h("ul.checks", passed.map(({ fine }) => h("li", swatch("good"), fine)))));
}
