// The keys with unresolved siblings. Finding them reads every row, so they are loaded only once.

import { api, href } from "../api.js";
import { h } from "../dom.js";
import { number, plural } from "../format.js";
import { card, empty, heading, table } from "../parts.js";

const TIMEOUT_MS = 600_000;

export const title = "Unresolved siblings";
export const parent = "buckets";
export const load = (state, params, data) =>
  data ?? api("conflicts", {}, { timeoutMs: TIMEOUT_MS }).catch((error) => error);

export function render({ data }) {
  if (!Array.isArray(data)) return [heading(title), empty(data?.message ?? "Searching all keys…")];
  const cells = ({ label, siblings, ...where }) =>
    [where.bucket, h("a.text", { href: href("key", where) }, label), number(siblings)];
  return [
    heading(title),
    h("div.rows", card("Keys", `${plural(data.length, "key")}, those with the most siblings first`,
      data.length
        ? table("Keys with siblings", ["Bucket", "Key", ">Siblings"], data.map(cells))
        : empty("No key has unresolved siblings."))),
  ];
}
