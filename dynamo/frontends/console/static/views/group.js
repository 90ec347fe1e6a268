// The rows of one group, a page at a time. A page costs disk reads, so it is loaded only once.

import { api, href } from "../api.js";
import { h } from "../dom.js";
import { plural, timestamp } from "../format.js";
import { card, empty, heading, keyBadges, searchForm, table } from "../parts.js";

export const title = "Group";
export const parent = "buckets";
export const load = (state, params, data) => data ?? (params.group && api("rows", params));

export function render({ state, params, data, error }) {
  const { bucket = state.bucket, group, after } = params;
  return [
    heading(title, h("a", { href: href("buckets", { bucket, show: "groups" }) },
      `All groups in ${bucket}`)),
    h("div.card", searchForm("group", "Show rows",
      ["bucket", "Bucket", bucket],
      ["group", "Group", group],
      ["after", "Rows after", after, "The start, or a sort key such as int:17"])),
    data ? rows(data, { bucket, group }, after)
      : !error && empty(group ? "Loading…" : "Enter the name of a group."),
  ];
}

function rows(page, where, after) {
  const cells = ({ label, key, text, size, written, ...condition }) => [
    h("a.text", { href: href("key", { ...where, key }), title: label }, label),
    keyBadges(condition),
    text === null ? h("span.muted", size ? "Too large to show" : "Deleted") : h("span.text", text),
    size ?? "–",
    written ? timestamp(written) : "–",
  ];
  return h("div.rows",
    card("Rows", `${plural(page.rows.length, "row")} in sort order, from partition ${page.partition}`,
      page.rows.length
        ? table("Rows of the group", ["Sort key", "Status", "Value", ">Size", ">Written"],
          page.rows.map(cells))
        : empty("No rows found."),
      h("nav.heading", { "aria-label": "Pages" },
        after && h("a", { href: href("group", where) }, "First page"),
        page.after && h("a", { href: href("group", { ...where, after: page.after }) }, "Next page"))));
}
