// The page frame, routing and polling.
//
// A view exports `render({state, params, data, lost})`. It may export `load(state, params, data)`,
// whose result becomes `data` and which is called after every poll. A view with charts exports
// `series(params)`, which selects the history that arrives in the same response as the state.

import { api, href, route, takeToken } from "./api.js";
import { h, patch } from "./dom.js";
import { timestamp } from "./format.js";
import { LEVELS, badge, empty } from "./parts.js";
import * as buckets from "./views/buckets.js";
import * as conflicts from "./views/conflicts.js";
import * as events from "./views/events.js";
import * as group from "./views/group.js";
import * as key from "./views/key.js";
import * as nodes from "./views/nodes.js";
import * as overview from "./views/overview.js";

const VIEWS = new Map(Object.entries({ overview, nodes, buckets, group, conflicts, key, events }));
const TABS = [...VIEWS].filter(([, view]) => !view.parent);
const POLL_MS = 2000;
const DEMO_POLL_MS = 500;
const VISITED_MAX = 20;

let state = null; // the last response of api/state
let failure = null; // the error of the last request for it
let page = null; // the current view, with its parameters and data
const visited = new Map(); // the recent pages, by the state of their history entries
let timer = 0;
let polls = 0;
let frame = 0;

function navigate() {
  takeToken();
  const { name, params } = route();
  const view = VIEWS.get(name) ?? overview;
  const moved = ["node", "after"].some((field) => params[field] !== page?.params[field]);
  const earlier = visited.get(history.state);
  if (page) page.top = scrollY;
  if (earlier && earlier !== page) { // Back or Forward
    page = earlier;
    if (state) draw();
    scrollTo(0, page.top);
  } else {
    if (view !== page?.view || moved) scrollTo(0, 0);
    page = { view, params, data: null, error: "", loading: false };
    history.replaceState(Math.random(), "");
    visited.set(history.state, page);
    if (visited.size > VISITED_MAX) visited.delete(visited.keys().next().value);
  }
  redraw();
  poll();
}

async function poll() {
  clearTimeout(timer);
  const turn = ++polls;
  const series = page.view.series?.(page.params) ?? { window: 120, node: "" };
  const result = await api("state", series, { timeoutMs: 10_000 }).catch((error) => error);
  if (turn !== polls) return;
  failure = result instanceof Error ? result : null;
  if (!failure) {
    state = result;
    load(page);
  }
  redraw();
  if (!document.hidden) timer = setTimeout(poll, state?.demo ? DEMO_POLL_MS : POLL_MS);
}

async function load(target) {
  if (target.loading || !target.view.load) return;
  target.loading = true;
  try {
    target.data = await target.view.load(state, target.params, target.data);
    target.error = "";
  } catch (error) {
    target.error = error.message;
  }
  target.loading = false;
  redraw();
}

/** The title and text of the reason why the page is not live, or null. */
function outage() {
  if (failure?.status === 401) {
    return ["Access token required.",
      "Open the link shown in the terminal. It changes whenever the console starts."];
  }
  const stale = state ? `Showing the state at ${timestamp(state.updated)}. Retrying.` : "Retrying.";
  if (failure) return ["Lost contact with the console process.", stale];
  return state?.error ? ["Lost contact with the ring.", stale, state.error] : null;
}

function banner([title, text, detail]) {
  const parts = detail?.split("`").map((part, i) => (i % 2 ? h("code", part) : part));
  return h("div.banner.bad", h("strong", title), " ", text,
    parts && h("details", h("summary", "Details"), h("p", parts)));
}

function draw() {
  const lost = outage();
  const health = lost ? "disconnected" : state?.verdict;
  document.title = [page.view.title, state?.cluster, "dynamo"].filter(Boolean).join(" · ");
  patch(document.getElementById("app"), h("div", { id: "app" },
    h("header.top", h("div",
      h("span.brand", h("img", { src: "icon.svg", alt: "" }), "dynamo"),
      h("nav", TABS.map(([name, view]) => h("a", {
        href: href(name), "aria-current": (view === page.view || name === page.view.parent) && "page",
      }, view.title))),
      h("span.cluster", { role: "status" },
        h("span", state?.cluster), health && badge(LEVELS[health] ?? "bad", health)))),
    h("div.alerts", { role: "alert" },
      lost ? banner(lost) : page.error && banner(["Request failed:", page.error])),
    h("main", { class: lost && "stale", "data-key": page.view.title },
      state ? page.view.render({ ...page, state, lost }) : !lost && empty("Loading…")),
    h("footer", state && `Updated ${timestamp(state.updated)}`)));
}

function redraw() {
  cancelAnimationFrame(frame);
  frame = requestAnimationFrame(draw);
}

history.scrollRestoration = "manual";
addEventListener("hashchange", navigate);
addEventListener("redraw", redraw);
addEventListener("refresh", poll);
document.addEventListener("visibilitychange", poll);
navigate();
