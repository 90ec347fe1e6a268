// The timeline, with related events in groups, and its filter.

import { h } from "../dom.js";
import { duration, number, plural, timestamp } from "../format.js";
import { badge, card, empty, heading, searchForm, swatch } from "../parts.js";

const TYPES = [
  ["", "All events", () => true],
  ["failures", "Failures", ({ kind }) => kind === "bad"],
  ["problems", "Failures and warnings", ({ kind }) => kind === "bad" || kind === "warn"],
  ["changes", "Ring changes", ({ change }) => change],
];
const expanded = new Set(); // the groups that the user has opened

export const title = "Events";

export function render({ state, params: { type = "", node = "", text = "" } }) {
  const isOfType = (TYPES.find(([name]) => name === type) ?? TYPES[0])[2];
  const events = state.events.filter((event) => isOfType(event) &&
    (!node || event.nodes.includes(node)) && event.text.toLowerCase().includes(text.toLowerCase()));
  const names = new Set([
    ...state.nodes.map(({ name }) => name), ...state.events.flatMap(({ nodes }) => nodes), node]);
  names.delete("");
  const all = plural(state.events.length, "event");
  return [
    heading(title),
    h("div.card", searchForm("events", "Filter",
      ["type", "Type", type, TYPES],
      ["node", "Node", node, [["", "All nodes"], ...[...names].map((name) => [name, name])]],
      ["text", "Text", text, "Any"])),
    card("Timeline", type || node || text ? `${number(events.length)} of ${all}` : all,
      eventList(state, events)),
  ];
}

/** Up to `limit` groups of `events`, most recently active first. */
export function eventList(state, events, limit) {
  if (!events.length) return empty("No matching events since the console started.");
  const groups = [...Map.groupBy(events, (event) => event.group || event).values()];
  return h("ol.events", groups.slice(0, limit).map((group) => {
    const ongoing = state.ongoing.includes(group[0].group) && badge("info", "ongoing");
    return group.length > 1 ? eventGroup(group.toReversed(), ongoing) : line("li", group[0], ongoing);
  }));
}

function line(tag, { at, kind, text }, note, ...more) {
  return h(`${tag}.event`, h("time", timestamp(at)), swatch(kind), h("span", text, " ", note), more);
}

/** The summary is the worst failure, the latest step of a ring change, or else the first warning. */
function eventGroup(events, ongoing) {
  const [{ group, at }] = events;
  const failures = events.filter(({ kind }) => kind === "bad");
  const main = failures.toSorted((a, b) => a.severity - b.severity).at(-1) ??
    events.findLast(({ text }) => text.startsWith("Change ")) ??
    events.find(({ kind }) => kind === "warn") ?? events[0];
  const ontoggle = (event) => (event.target.open ? expanded.add(group) : expanded.delete(group));
  const latest = events.at(-1);
  const outcome = latest.kind === "good" && latest !== main && !main.change &&
    badge("good", `resolved after ${duration(Math.ceil(latest.at - (failures[0] ?? main).at))}`);
  return h("li", h("details", { "data-key": `${group} ${at}`, open: expanded.has(group), ontoggle },
    line("summary", main, ongoing || outcome, h("span", plural(events.length, "event"))),
    h("ol", events.map((event) => line("li", event)))));
}
