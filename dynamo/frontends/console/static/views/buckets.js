// Buckets and their keys. A key listing costs disk reads, so it is not refreshed automatically.

import { api, href } from "../api.js";
import { h, redraw } from "../dom.js";
import { number, percent, plural, timestamp } from "../format.js";
import { badge, card, empty, heading, searchForm, table } from "../parts.js";

const KEYS_MAX = 2000;
let usage = null; // the last response of api/buckets, or {error}
let pending = false;

export const title = "Buckets";

export function load(state, params, data) {
  loadBuckets();
  // A list that was incomplete during an outage starts again when more nodes respond.
  const responding = state.error ? 0 : state.nodes.filter(({ answers }) => answers).length;
  if (data && !((data.skipped || data.error) && responding > data.responding)) {
    data.responding = responding;
    return data;
  }
  const query = { ...params, bucket: params.bucket ?? state.bucket };
  const listing = { query, keys: new Map(), after: "", searched: 0, skipped: 0, responding };
  loadKeys(listing);
  return listing;
}

async function loadBuckets(params) {
  if (pending && !params) return;
  pending = true;
  usage = await api("buckets", params).catch((error) => ({ error: error.message }));
  pending = false;
  redraw();
}

async function loadKeys(listing) {
  if (listing.busy) return;
  Object.assign(listing, { busy: true, error: "" });
  redraw();
  try {
    const page = await api("keys", { ...listing.query, after: listing.after });
    for (const entry of page.keys) listing.keys.set(JSON.stringify(entry), entry);
    listing.skipped += page.skipped;
    Object.assign(listing, { after: page.after, searched: page.searched });
  } catch (error) {
    listing.error = error.message;
  }
  listing.busy = false;
  redraw();
}

export function render({ state, params, data }) {
  return [
    heading(title),
    h("div.card.flush", usage?.buckets ? bucketTable(usage) : empty(usage?.error ?? "Loading…")),
    card("Keys and groups", data && listed(data),
      searchForm("buckets", "List",
        ["show", "Show", params.show, [["", "Keys and groups"], ["groups", "Only groups"]]],
        ["bucket", "Bucket", params.bucket ?? state.bucket],
        ["prefix", "Prefix of the key or group", params.prefix, "Any"]),
      data && keyList(data)),
  ];
}

const isGroup = (entry) => !entry.key;
const byLabel = (a, b) => (a.label > b.label) - (a.label < b.label);

function listed({ query, keys, searched, skipped }) {
  const groups = [...keys.values()].filter(isGroup).length;
  return (skipped ? "Incomplete: " : "") +
    (query.show === "groups" ? "" : `${plural(keys.size - groups, "key")} and `) +
    plural(groups, "group") + (searched < 1 ? ` in ${percent(searched)} of the ring` : "");
}

function countNote({ buckets, total, counting, counted, error }) {
  if (counting) return "Counting keys…";
  if (error) return `Could not count keys: ${error}`;
  if (!counted) return "Only buckets with properties are listed. Counting reads every row.";
  const more = total > buckets.length ? ` Showing the largest ${number(buckets.length)}.` : "";
  return `${plural(total, "bucket")} at ${timestamp(counted)}. Sizes are of one replica.${more}`;
}

function bucketTable({ buckets, counting }) {
  const count = { onclick: () => loadBuckets({ count: 1 }), "aria-disabled": counting };
  return [
    table("All buckets", ["Bucket", ">Keys", ">Size", "Properties"], buckets.map((bucket) => [
      h("a", { href: href("buckets", { bucket: bucket.name }) }, bucket.name),
      number(bucket.keys),
      bucket.size ?? "–",
      bucket.properties || h("span.muted", "ring defaults"),
    ])),
    h("div.heading.counted", h("p.note", countNote(usage)), h("button", count, "Count keys")),
  ];
}

function keyList(listing) {
  const { query: { bucket }, keys, after, busy, error, skipped } = listing;
  const more = { onclick: () => loadKeys(listing), "aria-disabled": busy };
  return [
    h("ul.keys", [...keys.values()].sort(byLabel).map(({ label, ...entry }) => h("li",
      h("a", { href: href(isGroup(entry) ? "group" : "key", { bucket, ...entry }), title: label },
        label),
      isGroup(entry) && badge("info", "group")))),
    error && h("p.banner.bad", { role: "alert" }, error),
    skipped > 0 && h("p.banner.warn",
      `The list is incomplete: no replica responded for ${plural(skipped, "partition")}.`),
    after === null ? !keys.size && !skipped && empty("Nothing found.")
      : keys.size >= KEYS_MAX ? empty("To see more, enter a longer prefix or use dynamo scan.")
      : h("p", h("button", more, busy ? "Searching…" : "Load more")),
  ];
}
