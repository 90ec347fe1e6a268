// The table and charts of all nodes, and the page of one node.

import { href } from "../api.js";
import { chart } from "../chart.js";
import { h } from "../dom.js";
import { duration, number, percent, plural } from "../format.js";
import { badge, card, color, empty, findingList, heading, nodeLink, stats, table } from "../parts.js";
import { changes } from "./changes.js";
import { eventList } from "./events.js";

const WINDOWS = new Map([["120", "2 min"], ["600", "10 min"], ["3600", "1 hour"]]);
const METRICS = [
  ["requests", "Requests", "per second", number, 2],
  ["errors", "Errors", "per second, including those that clients retry", number, 2],
  ["p50", "p50 latency", "sampled", duration, 0.002],
  ["p99", "p99 latency", "sampled", duration, 0.002],
  ["hints", "Pending hints", "held for other nodes", number, 10],
  ["lag", "Anti-entropy lag", "oldest unverified partition", duration, 2],
  ["disk", "Disk used", "whole file system", percent, 1],
];
const STATES = { up: "good", suspect: "warn", down: "bad" };

export const title = "Nodes";

export const series = ({ window, node }) =>
  ({ ...(WINDOWS.has(window) && { window }), ...(node && { node }) });

export function render(page) {
  const { state, params } = page;
  const members = h("span.muted", plural(state.nodes.length, "member"));
  if (!params.node) {
    return [heading(title, members), nodeTable(state), changes(state), charts(page)];
  }
  const node = state.nodes.find(({ name }) => name === params.node);
  if (!node) return [heading(params.node), empty("This node is not a member of the ring.")];
  const mentions = ({ nodes }) => nodes.includes(node.name);
  const findings = state.findings.filter(mentions);
  return [
    heading(node.name, status(state, node), h("span.muted", node.address)),
    h("div.card", stats(
      ["Uptime", duration(node.up_ms && node.up_ms / 1000)],
      ["Keys", number(node.keys)],
      ["Share of all keys", percent(node.replica)],
      ...(state.sites.length > 1 ? [["Site", node.site]] : []),
      ["Zone", node.zone || "–"],
      ["Durability", node.durability ?? "–"],
      ["Version", node.version ?? "–"])),
    h("div.optional", node.wish && changes(state)),
    h("div.optional", findings.length > 0 && card("Findings", "", findingList(findings))),
    charts(page),
    h("div.columns",
      links(state.matrix, node.name),
      card("Events", "", eventList(state, state.events.filter(mentions), 8))),
  ];
}

function status({ findings }, { name, state, ready, wish, answers }) {
  const flagged = (wanted) =>
    findings.find(({ check, nodes }) => check === wanted && nodes.includes(name));
  const slow = flagged("speed");
  return h("span.chips",
    badge(STATES[state], state === "down" && answers ? "unreachable" : state),
    ready === false && badge("warn", "syncing"),
    slow && badge("warn", slow.nodes.length > 1 ? "slow link" : "slow"),
    flagged("links") && badge("warn", "link down"),
    flagged("requests") && badge("warn", "not serving"),
    wish && badge("info", wish));
}

function nodeTable(state) {
  const columns = ["Node", "Status", ">Keys", ">Requests/s", ">Errors/s", ">p50", ">p99",
    ">Hints", ">Sync lag", ">Disk", "Address"];
  const affected = new Set(state.findings.flatMap(({ passes, nodes }) => (passes ? [] : nodes)));
  const nodes = state.nodes.toSorted((a, b) => affected.has(b.name) - affected.has(a.name));
  return h("div.card.flush", table("Members", columns, nodes.map((node) => [
    nodeLink(node.name),
    status(state, node),
    number(node.keys),
    ...METRICS.map(([metric, , , format]) => format(node.metrics[metric])),
    h("span.muted", node.address, state.sites.length > 1 && ` · ${node.site}`,
      node.zone && ` · ${node.zone}`),
  ])));
}

function charts({ state: { nodes, history }, params }) {
  const chosen = String(history.window);
  const lines = (metric) => nodes
    .map(({ name, metrics }, i) => ({
      name, color: color(i), values: history.nodes[name]?.[metric] ?? [], now: metrics[metric],
    }))
    .filter(({ name }) => !params.node || name === params.node);
  return [
    h("div.heading", h("h2", "Metrics"),
      h("nav.segmented", { "aria-label": "Time range" }, [...WINDOWS].map(([window, label]) =>
        h("a", { href: href("nodes", { ...params, window }), "aria-current": window === chosen },
          label)))),
    h("div.charts", METRICS.map(([metric, name, unit, format, least]) =>
      card(name, unit, chart({ title: name, format, least }, history, lines(metric))))),
  ];
}

function links({ nodes, rows }, name) {
  const own = nodes.indexOf(name);
  if (own < 0) return card("Links", "", empty(["Run ", h("code", `dynamo links ${name}`)]));
  const cell = ([text, kind]) => badge(kind, text);
  const peers = nodes.map((peer, i) => [nodeLink(peer), cell(rows[own][i]), cell(rows[i][own])]);
  return card("Links", "Round trip in ms",
    table("Peers", ["Peer", ">Outbound", ">Inbound"], peers.toSpliced(own, 1)));
}
