// LaTeX as MathML, which browsers typeset themselves. Temml builds elements, so no markup is parsed here either.

import { el } from "./dom.js";
import temml from "./vendor/temml.js";

const MAX_CHARS = 4000;
const MAX_SIZE = [20, 200]; // of rules and spaces, in em and in points
const KEPT = 500; // a growing answer is drawn again with every token
const made = new Map();

// A formula that is wrong, or not yet complete, is shown as its source.
export function formula(source, display) {
  const key = `${display} ${source}`;
  if (!made.has(key)) {
    if (made.size >= KEPT) made.clear();
    made.set(key, typeset(source.trim(), display));
  }
  return made.get(key).cloneNode(true);
}

function typeset(source, displayMode) {
  const box = el(displayMode ? "div" : "span", { class: "formula", dir: "ltr", tabindex: displayMode && 0 });
  try {
    if (source.length > MAX_CHARS) throw new RangeError();
    temml.render(source, box, { displayMode, throwOnError: true, maxSize: MAX_SIZE });
    if (box.querySelector("a")) throw new RangeError(); // \ref would link into this page's fragment
    for (const labelled of box.querySelectorAll("[id]")) labelled.removeAttribute("id");
  } catch {
    box.replaceChildren(el("code", {}, source));
  }
  return box;
}
