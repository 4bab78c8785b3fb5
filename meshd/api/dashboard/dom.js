// DOM helpers. Data from nodes, models and prompts is inserted only as text or attribute values, never as markup.

const SVG = "http://www.w3.org/2000/svg";

// Looks up an untrusted key in a table, ignoring inherited properties such as "__proto__".
export const pick = (table, key, otherwise) => (Object.hasOwn(table, key) ? table[key] : otherwise);

export const $ = (id) => document.getElementById(id);

export function el(tag, attributes = {}, ...children) {
  return filled(document.createElement(tag), attributes, children);
}

export function svg(tag, attributes = {}, ...children) {
  return filled(document.createElementNS(SVG, tag), attributes, children);
}

function filled(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value === false || value === null || value === undefined) continue;
    if (name === "on") for (const [event, run] of Object.entries(value)) element.addEventListener(event, run);
    else if (name === "place") for (const [property, size] of Object.entries(value)) element.style.setProperty(property, size);
    else element.setAttribute(name, value === true ? "" : String(value));
  }
  element.append(...children.flat(Infinity).filter((child) => child !== null && child !== undefined && child !== false));
  return element;
}

// Replaces the children of `parent`, keeping those whose key is already there, so that focus and scrolling survive.
export function keyed(parent, items, keyOf, make, update = () => {}) {
  const old = new Map([...parent.children].map((child) => [child.dataset.key, child]));
  const wanted = new Set(items.map((item) => String(keyOf(item))));
  for (const child of [...parent.children]) if (!wanted.has(child.dataset.key)) child.remove();
  let at = parent.firstElementChild;
  for (const item of items) {
    const key = String(keyOf(item));
    let child = old.get(key);
    if (child) old.delete(key);
    else {
      child = make(item);
      child.dataset.key = key;
    }
    update(child, item);
    if (child === at) at = at.nextElementSibling;
    else parent.insertBefore(child, at);
  }
  while (parent.children.length > items.length) parent.lastElementChild.remove();
}

// Replaces only the children that differ, so that a selection or the focus survives in the others.
export function patch(parent, children) {
  children.filter(Boolean).forEach((child, index) => {
    const old = parent.childNodes[index];
    if (!old) parent.append(child);
    else if (!old.isEqualNode(child)) old.replaceWith(child);
  });
  while (parent.childNodes.length > children.filter(Boolean).length) parent.lastChild.remove();
}

// Limits combining marks to 30 per letter. No writing system needs more, and thousands take minutes to lay out.
export const withFewMarks = (text) => text.replace(/([\p{M}\u200c\u200d]{30})[\p{M}\u200c\u200d]+/gu, "$1");

export function say(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

// Renders a message from a node, formatting text in backticks as code.
export const prose = (text) =>
  String(text)
    .split(/`([^`]+)`/)
    .map((part, index) => (index % 2 ? el("code", {}, part) : part));

export const sentence = (words) => `${words[0].toUpperCase()}${words.slice(1).replace(/\.$/, "")}.`;

// Returns an icon that references an SVG symbol in index.html.
export const icon = (name) => svg("svg", { class: "icon", "aria-hidden": "true" }, svg("use", { href: `#i-${name}` }));

// --- status indicators, which differ in shape as well as colour ---

const SHAPES = {
  alive: "M8 2a6 6 0 1 1 0 12a6 6 0 0 1 0-12z",
  suspect: "M8 1.5l7 12.5H1z",
  dead: "M3 5.1L5.1 3 8 5.9 10.9 3 13 5.1 10.1 8l2.9 2.9-2.1 2.1L8 10.1 5.1 13 3 10.9 5.9 8z",
  left: "M8 2a6 6 0 1 1 0 12a6 6 0 0 1 0-12zm0 2.2a3.8 3.8 0 1 0 0 7.6a3.8 3.8 0 0 0 0-7.6z",
  draining: "M2 3h12L8 14z",
  loading: "M2 2h12v12H2zm2.5 2.5v7H8v-7z",
  refused: "M5 1.5h6L14.5 5v6L11 14.5H5L1.5 11V5zM4.5 7v2h7V7z",
  warning: "M8 1.5l7 12.5H1zM7.2 6v4h1.6V6zm0 5v1.4h1.6V11z",
  error: "M5 1.5h6L14.5 5v6L11 14.5H5L1.5 11V5zM7.2 4.5v4.5h1.6V4.5zm0 5.7v1.5h1.6v-1.5z",
};

export function shape(state) {
  const mark = svg("svg", { viewBox: "0 0 16 16", class: "shape", "data-state": state, "aria-hidden": "true" });
  mark.append(svg("path", { d: pick(SHAPES, state, SHAPES.left), "fill-rule": "evenodd" }));
  return mark;
}

// --- number formatting ---

export const ms = (value) =>
  value >= 1000 ? `${(value / 1000).toFixed(1)} s` : value >= 10 ? `${value.toFixed(0)} ms` : `${value.toFixed(1)} ms`;
export const range = (layers) => `${layers[0]}..${layers[1]}`;
export const mb = (value) =>
  value >= 10240 ? `${(value / 1024).toFixed(0)} GB` : value >= 1024 ? `${(value / 1024).toFixed(1)} GB` : `${value} MB`;
export const percent = (share) => `${Math.round(share * 100)} %`;
export const count = (number, noun) => `${number?.toLocaleString("en")} ${noun}${number === 1 ? "" : "s"}`;

export function duration(seconds) {
  if (seconds < 55) return count(Math.max(5, Math.round(seconds / 5) * 5), "second");
  if (seconds < 3570) return count(Math.round(seconds / 60), "minute");
  return seconds < 84600 ? count(Math.round(seconds / 3600), "hour") : count(Math.round(seconds / 86400), "day");
}
