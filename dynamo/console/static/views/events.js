// The timeline.

import { card, eventList, heading } from "../parts.js";

export const title = "Events";

export function render({ state }) {
  return [heading(title), card("Timeline", "Newest first", eventList(state.events))];
}
