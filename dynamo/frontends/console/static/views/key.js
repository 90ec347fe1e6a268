// The key inspector: siblings and replicas, side by side.

import { api, href } from "../api.js";
import { h } from "../dom.js";
import { plural, timestamp } from "../format.js";
import {
  badge, card, color, empty, fields, heading, keyBadges, nextStep, nodeLink, searchForm,
} from "../parts.js";

export const title = "Key inspector";
export const load = (state, params) => params.key && api("key", params);

export function render({ state, params, data, error }) {
  return [
    heading(title),
    h("div.card", searchForm("key", "Inspect",
      ["bucket", "Bucket", params.bucket ?? state.bucket],
      ["group", "Group", params.group, "None"],
      ["key", "Key", params.key, "user:42, or b64:AAH/ for a binary key"])),
    data ? details(data, params) : !error && empty(params.key ? "Loading…" : [
      "Enter a key to see which version each replica holds, or ",
      h("a", { href: href("buckets") }, "browse a bucket"), "."]),
  ];
}

function details(data, { bucket, group }) {
  const { label, headline, conflict, partition, values, nodes, notes, next } = data;
  return [
    h("section.card.summary", { "aria-label": "Summary" },
      h("div.heading", h("h2", label), keyBadges(data),
        group && h("a", { href: href("group", { bucket, group }) }, "Browse this group")),
      h("p", h("strong", headline)),
      conflict > 0 && h("p.muted",
        "The siblings remain until the application or an operator replaces them with one value."),
      nextStep(next)),
    values.length > 0 &&
      card(values.length > 1 ? "Siblings" : "Value", "", h("div.tiles", values.map(valueTile))),
    card("Replicas", `Partition ${partition}`,
      h("div.tiles", nodes.map((node) => replicaTile(node, values)))),
    notes.length > 0 && card("Details", "", notes.map((note) => h("p", note))),
  ];
}

const dots = (list) => list.length > 0 && h("span.chips", list.map((dot) => h("code", dot)));

function valueTile(value, i) {
  return h("article.tile",
    h("header", h("span.version", { class: color(i) }, value.title), h("span.muted", value.size)),
    value.text === null
      ? h("p.muted", value.deleted ? "The key was deleted." : "Too large to show; use dynamo get.")
      : h("pre", value.text),
    fields(
      ["Version", dots(value.dots)],
      ["Written", timestamp(value.written)],
      ["Expires", value.expires > 0 && timestamp(value.expires)]));
}

function condition({ answers, corrupt, replica, current }) {
  if (!answers) return badge("bad", "no response");
  if (corrupt) return badge("bad", "corrupt");
  if (!replica) return badge("info", "fallback");
  return current ? badge("good", "current") : badge("warn", "stale");
}

function replicaTile(node, values) {
  const held = node.has.map((i) => h("span.version", { class: color(i) }, values[i].title));
  if (node.superseded) held.push(h("span.version.unknown", plural(node.superseded, "old value")));
  return h("article.tile",
    h("header", h("h3", nodeLink(node.name), " ", h("span.muted", node.role)), condition(node)),
    node.answers && fields(
      ["Holds", held.length ? h("span.chips", held) : "nothing"],
      ["Vector clock", dots(node.clock)],
      ["Checksum", node.digest && h("code", node.digest)]));
}
