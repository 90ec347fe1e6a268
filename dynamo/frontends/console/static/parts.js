// Components that several views use.

import { href } from "./api.js";
import { h } from "./dom.js";
import { plural } from "./format.js";

export const COLORS = 8;
export const LEVELS = {
  healthy: "good", starting: "info", changing: "info",
  recovering: "warn", degraded: "warn", critical: "bad",
};
// A command in a sentence ends at unquoted punctuation, or at a word that resumes the sentence.
const RESUME = "shows|lists|keeps|exports|returns|compares|generates|for|after|and|or|on|to|if";
const COMMAND = new RegExp(
  `(\\bdynamo (?:'[^']*'|"[^"]*"|[^'"])+?)(?=[,;.:](?: (?!-)|$)| (?:${RESUME}) (?!-)|$)`);
const URL_VALUE = /(?<= --url )((?:'[^']*'|"[^"]*"|[^\s'"])+)/;

export const color = (index) => `c${index % COLORS}`;
export const badge = (kind, text) => h("span.badge", { class: kind }, text);
export const swatch = (kind) => h("span.swatch", { class: kind });
export const empty = (text) => h("p.empty", text);
export const nodeLink = (node) => h("a", { href: href("nodes", { node }) }, node);
export const heading = (title, ...more) => h("div.heading", h("h1", title), more);
export const legend = (...items) =>
  h("ul.legend", items.map(([kind, text]) => h("li", swatch(kind), text)));

export function card(title, aside, ...body) {
  return h("section.card", { "aria-label": title },
    h("header", h("h2", title), h("span.muted", aside)), body);
}

/** Large numbers, from [label, value, kind] rows. */
export function stats(...rows) {
  return h("dl.stats", rows.map(([label, value, kind]) =>
    h("div", h("dt", label), h("dd", { class: kind || null }, value))));
}

/** A list of [label, value] rows. Rows without a value are omitted. */
export function fields(...rows) {
  return h("dl.fields", rows.map(([label, value]) => value && [h("dt", label), h("dd", value)]));
}

/** A table that scrolls if it is too wide. A column named ">Name" is right-aligned. */
export function table(label, columns, rows) {
  const align = (i) => ({ class: columns[i].startsWith(">") && "right" });
  return h("div.scroll", { tabindex: 0, role: "group", "aria-label": label },
    h("table.data",
      h("thead", h("tr", columns.map((name, i) => h("th", align(i), name.replace(/^>/, ""))))),
      h("tbody", rows.map((row) => h("tr", row.map((cell, i) => h("td", align(i), cell)))))));
}

/** A command. Its URL is shown shortened, but is copied whole. */
function command(text) {
  return h("code", text.split(URL_VALUE).map((part, i) =>
    (i % 2 ? h("span.url", { title: part }, part) : part)));
}

/** Advice, with its commands set as code. */
export function nextStep(text, label = "Next") {
  return h("p", h("span.muted", `${label}: `),
    text.split(COMMAND).map((part, i) => (i % 2 ? command(part) : part)));
}

export function findingList(findings) {
  return h("ul.findings", findings.map(({ level, what, means, fix }) => h("li",
    level === "healthy" ? badge("warn", "warning") : badge(LEVELS[level], level),
    h("div",
      h("p", h("strong", what), means && h("span.muted", `; ${means}.`)),
      nextStep(fix)))));
}

/** The problems of a key, or a green badge if it has none. */
export function keyBadges({ conflict, converged, silent }) {
  const problems = [
    conflict > 0 && badge("bad", `conflict: ${conflict} siblings`),
    !converged && badge("warn", "not in sync"),
    silent > 0 && badge("warn", `${plural(silent, "replica")} unreachable`),
  ];
  return h("span.chips", problems.some(Boolean) ? problems : badge("good", "in sync"));
}

/**
 * A form that opens a view with its inputs, which are [name, label, value, placeholder] rows.
 * An array of [value, text] options in place of the placeholder makes a menu.
 */
export function searchForm(view, action, ...inputs) {
  function onsubmit(event) {
    event.preventDefault();
    const before = location.href;
    const values = Object.fromEntries(new FormData(event.currentTarget));
    for (const [name, , value = ""] of inputs) { // a text field drops line breaks
      if (values[name] === value.replace(/[\r\n]/g, "")) values[name] = value;
    }
    location.hash = href(view, values);
    if (location.href === before) dispatchEvent(new Event("hashchange"));
  }
  const menu = (name, chosen, options) =>
    h("select", { name, value: chosen, onchange: (event) => event.target.form.requestSubmit() },
      options.map(([value, text]) => h("option", { value, selected: value === chosen }, text)));
  return h("form", { onsubmit },
    inputs.map(([name, label, value = "", placeholder]) => h("label", label,
      Array.isArray(placeholder) ? menu(name, value, placeholder) : h("input", {
        name, value, placeholder, autocomplete: "off", autocapitalize: "off", spellcheck: "false",
      }))),
    h("button.primary", action));
}
