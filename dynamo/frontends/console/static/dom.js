// Building and updating the DOM. Strings always become text nodes: nothing here parses HTML.

const SVG = "http://www.w3.org/2000/svg";
const SVG_TAGS = new Set(["svg", "g", "path", "pattern", "rect", "text", "title"]);

/** Create an element: h("a.button", {href}, "text"). Null, false and "" children are omitted. */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const element = SVG_TAGS.has(tag)
    ? document.createElementNS(SVG, tag)
    : document.createElement(tag);
  const attributes = children[0]?.constructor === Object ? children.shift() : {};
  element.handlers = {};
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) element[name] = element.handlers[name] = value;
    else if (value != null && value !== false) element.setAttribute(name, value);
  }
  element.classList.add(...classes);
  element.append(...children.flat(Infinity).filter((child) => child || child === 0));
  return element;
}

/** Make `live` equal to `wanted` in place, which preserves focus, selection and typed input. */
export function patch(live, wanted) {
  if (live.nodeName !== wanted.nodeName || live.dataset?.key !== wanted.dataset?.key) {
    live.replaceWith(wanted);
  } else if (live.nodeType === Node.TEXT_NODE) {
    if (live.data !== wanted.data) live.data = wanted.data;
  } else {
    patchAttributes(live, wanted);
    const before = [...live.childNodes];
    const after = [...wanted.childNodes];
    after.forEach((child, i) => (before[i] ? patch(before[i], child) : live.append(child)));
    before.slice(after.length).forEach((child) => child.remove());
  }
}

function patchAttributes(live, wanted) {
  for (const name of live.getAttributeNames()) {
    // The user controls whether a <details> element is open.
    if (!wanted.hasAttribute(name) && name !== "open") live.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (live.getAttribute(name) === value) continue;
    live.setAttribute(name, value);
    if (name === "value") live.value = value;
  }
  for (const name in { ...live.handlers, ...wanted.handlers }) live[name] = wanted[name];
  live.handlers = wanted.handlers;
}

/** Ask `main.js` to draw the page again from the data that it has. */
export const redraw = () => dispatchEvent(new Event("redraw"));
/** Ask `main.js` to fetch new data now. */
export const refresh = () => dispatchEvent(new Event("refresh"));
