// Ring changes: a progress bar for each, the staged ones, and the nodes that have not joined.

import { h } from "../dom.js";
import { duration, number, plural, timestamp } from "../format.js";
import { badge, card, nextStep, table } from "../parts.js";

const STATES = { waiting: "warn", stalled: "bad", done: "good", aborted: "warn" };

export function changes({ progress, staged, staged_next: next, unjoined, transfers, updated }) {
  const parts = [
    ...progress.map((change) => bar(change, updated)),
    staged.length > 0 && h("article.change",
      h("div.heading", h("h3", staged.join("; ")), badge("unknown", "staged")),
      nextStep(next)),
    ...unjoined.map(unjoinedNode),
  ].filter(Boolean);
  return h("div.optional", parts.length > 0 && card("Ring changes", "", h("div.changes", parts),
    transfers.length > 0 && h("details", h("summary", "Partitions being copied"),
      table("Partitions being copied", [">Partition", "From → to", ">Rows", ">Copied", ">Elapsed"],
        transfers))));
}

function timeLeft({ state, seconds_left: left, advanced }, now) {
  if (state === "stalled") return `No progress for ${duration(now - advanced)}`;
  if (state === "waiting") return "Time left unknown";
  if (state !== "running") return `Ended at ${timestamp(advanced)}`;
  return left == null ? "Estimating the time left" : `About ${duration(Math.ceil(left))} left`;
}

function bar(change, now) {
  const { task, title, state, fraction, copied, total, partitions, blockers } = change;
  const kind = STATES[state] ?? "info";
  return h("article.change",
    h("div.heading", h("h3", title), badge(kind, state),
      h("span.muted", `Task ${task}, started at ${timestamp(change.started)}`)),
    h("progress", { class: kind, value: fraction, "aria-label": title }),
    h("p.figures",
      h("strong", `${Math.floor(100 * fraction)}%`),
      h("span", total ? `${copied} of about ${total} copied` : `${copied} copied`),
      h("span", `${number(change.partitions_done)} of ${plural(partitions, "partition")} in place`),
      h("span", timeLeft(change, now))),
    blockers.map((text) => nextStep(text, state === "superseded" ? "Note" : "Waiting")));
}

function unjoinedNode({ node, address, state, next }) {
  return h("article.change",
    h("div.heading", h("h3", node), badge("unknown", "not joined"),
      state !== "up" && badge("warn", state), h("span.muted", address)),
    next && state === "up" && nextStep(next));
}
