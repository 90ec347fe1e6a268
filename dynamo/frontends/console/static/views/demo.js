// The guided tour of `dynamo demo --web`, shown above the overview.

import { api, href } from "../api.js";
import { chart } from "../chart.js";
import { h, redraw, refresh } from "../dom.js";
import { number, plural } from "../format.js";
import { badge, color, stats, swatch } from "../parts.js";

const STATES = { up: "good", killed: "bad" };
const REFUSAL_MS = 4000;
let refusal = { text: "", until: 0 }; // why the last click had no effect

export const load = ({ key }) => api("key", { key });

async function start({ name, blocker }) {
  const send = () => api(`demo/${name}`, {}, { method: "POST" }).catch((error) => error.message);
  refusal = { text: blocker || await send(), until: Date.now() + REFUSAL_MS };
  redraw();
  refresh();
}

export function render({ demo, nodes, history, hints }, cart) {
  const { step, actions, busy, last, counts } = demo;
  const refused = Date.now() < refusal.until && refusal.text;
  return h("section.card.demo", { "aria-label": "Demo" },
    // Unlike `disabled`, `aria-disabled` keeps the keyboard focus on a button that was pressed.
    h("div.actions", actions.map((action, i) => h("button", {
      class: action.name === step.action && !action.blocker && "primary",
      "aria-disabled": Boolean(action.blocker),
      title: action.blocker,
      onclick: () => start(action),
    }, h("span.step", { "aria-hidden": true }, i + 1), h("span.label", action.label)))),
    h("div.story",
      h("div.narration", { "aria-live": "polite" }, h("h1", step.title), h("p", step.text)),
      network(demo, nodes, cart),
      smallSide(demo),
      h("p.progress",
        h("span", { role: "status" }, swatch(busy || refused ? "warn" : last.tone || "info"),
          busy ? `${busy}…` : refused || last.text),
        h("a", { href: href("key", { key: demo.key }) }, `Inspect ${demo.key}`))),
    h("div.load",
      h("p.note", "Background load, which reaches all running nodes"),
      stats(
        ["Writes", number(counts.writes)],
        ["Failed requests", number(counts.failed), counts.failed ? "warn" : "good"],
        ["Stale reads", number(counts.stale), counts.stale && "warn"]),
      chart({ title: "Pending hints", format: number, least: 100 }, history, [{
        name: "Pending hints", color: "warn", values: history.nodes[""]?.hints ?? [], now: hints,
      }])));
}

function network({ nodes, sides, split, key }, members, cart) {
  const hintsFor = (name) => members.reduce((sum, { hints }) => sum + (hints?.[name] ?? 0), 0);
  const [left, right] = sides.map((side) => nodes.map((node, i) =>
    side.includes(node.name) && nodeTile(node, i, hintsFor(node.name), key, cart)));
  return h("div.network", { class: split && "split" },
    left, h("div.divider", split && h("span", "network partition")), right);
}

function smallSide({ trials, sides }) {
  return h("p.trials", { "aria-live": "polite" }, trials.length > 0 && [
    `Cart updates through ${sides[0].join(" and ")}:`,
    trials.map(({ text, failed }) => badge(failed ? "bad" : "good", text)),
  ]);
}

function nodeTile({ name, state }, index, hints, key, cart) {
  const held = cart?.nodes.find((node) => node.name === name);
  const items = (i) => cart.values[i].text?.replace(/["[\]]/g, "") ?? cart.values[i].title;
  return h("article.tile", { class: state === "killed" && "killed", "aria-label": name },
    h("header", h("h3", swatch(color(index)), name), badge(STATES[state] ?? "warn", state)),
    h("p.note", { class: hints > 0 && "warn" },
      hints ? `${plural(hints, "hint")} waiting` : "No hints waiting"),
    h("div.cart",
      h("p.note", held ? `${held.replica ? "Replica of" : "Hint for"} ${key}` : `No ${key} here`),
      state !== "killed" && [
        held?.has.map((i) => h("span.version", { class: color(i) }, items(i))),
        held?.superseded > 0 && h("span.version.unknown", "old value"),
      ]));
}
