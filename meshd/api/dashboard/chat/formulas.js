// Finds LaTeX in Markdown and converts it to MathML, which browsers render natively.
// Temml builds elements, so no markup is parsed here either.

import { el } from "../dom.js";
import temml from "../vendor/temml.js";

const MAX_CHARS = 4000;
const MAX_IN_LINE = 1000;
const MAX_LINES = 100;
const MAX_SIZE = [20, 200]; // This limits the size of rules and spaces, in em and in points.
const MAX_ELEMENTS = 5000;
const MAX_DEPTH = 40; // Nesting is limited, because a browser may lay out each level several times.
const KEPT = 500; // This many formulas are cached, because a response is rendered again for every token.
const made = new Map();

// Temml cannot be interrupted, so commands whose cost can grow faster than the input are restricted.
const DEFINITION = /\\(?:[egx]?def|(?:future)?let|(?:new|renew|provide)command)(?![a-zA-Z])/;
const ODD_ENVIRONMENT = /\\begin(?![a-zA-Z])(?!\s*\{(?:align(?:ed)?at\*?\}\s*\{\d\d?\}|(?!align(?:ed)?at)[a-zA-Z]+\*?\}))/;
// These commands process their argument several times.
const COPYING = /\\(?:(?:math)?llap|cancelto|equilibrium)|<=>>|<<=>/g;
const MAX_COPYING = 4;
const isBounded = (source) =>
  source.length <= MAX_CHARS &&
  !DEFINITION.test(source) &&
  !ODD_ENVIRONMENT.test(source) &&
  (source.match(COPYING) ?? []).length <= MAX_COPYING;
const depthOf = (element) => 1 + Math.max(0, ...[...element.children].map(depthOf));

// Formulas cannot contain blank lines or code spans. An unmatched delimiter stays text, so it cannot swallow the rest.
const DISPLAYED = [/^\$\$([^$`]+)\$\$/, /^\\\[([^`]+?)\\\]/, /^(\\begin\{(\w+\*?)\}[^`]+?\\end\{\2\})/];
const IN_LINE = [
  DISPLAYED[0],
  /^\\\(([^`]+?)\\\)/,
  /^\\\[(?=[^\]]*(?:[_^=]|\\\w))([^`]+?)\\\]/, // An escaped [word] is not a formula.
  /^\$(?!\s)((?:\\.|[^$`\\\n])+)(?<!\s)\$(?=th\b|\W|$)/, // This excludes $5-$10 and $HOME/$PATH.
  /^\$ (?=[a-zA-Z] \$|[^$]*[\\^_=])([^$`\n]+) \$(?! ?\d)/, // with spaces, it must look like mathematics
];
const firstMatch = (patterns, text) => patterns.reduce((found, pattern) => found ?? pattern.exec(text), null);

// A plugin for markdown-it, which adds tokens of the type "formula".
export function findFormulas(parser) {
  parser.inline.ruler.before("escape", "formula", inLine);
  parser.block.ruler.before("lheading", "formula", displayed, { alt: ["paragraph", "reference", "blockquote", "list"] });
}

function inLine(state, silent) {
  const { src, pos, posMax } = state;
  const isPrice = pos > 0 && /^\d\$[^$]/.test(src.slice(pos - 1, pos + 2));
  if (isPrice || !"$\\".includes(src[pos])) return false;
  const found = firstMatch(IN_LINE, src.slice(pos, Math.min(posMax, pos + MAX_IN_LINE)));
  if (!found) return false;
  if (!silent) state.push("formula", "math", 0).content = found[1];
  state.pos += found[0].length;
  return true;
}

// Parses a display formula, which is on its own lines.
function displayed(state, first, end, silent) {
  if (!"$\\".includes(state.src[state.bMarks[first] + state.tShift[first]])) return false;
  let after = first + 1;
  while (after < Math.min(end, first + MAX_LINES) && !state.isEmpty(after)) after++;
  const text = state.getLines(first, after, state.blkIndent, false).trimStart();
  const found = firstMatch(DISPLAYED, text.slice(0, MAX_CHARS));
  if (!found || !/^[ \t]*(\n|$)/.test(text.slice(found[0].length))) return false;
  if (silent) return true;
  state.push("formula", "math", 0).content = found[1];
  state.line = first + found[0].split("\n").length;
  return true;
}

// A formula that is wrong or too complex is shown as its source.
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
    if (!isBounded(source)) throw new RangeError();
    temml.render(source, box, { displayMode, throwOnError: true, maxSize: MAX_SIZE });
    if (box.querySelectorAll("*").length > MAX_ELEMENTS || depthOf(box) > MAX_DEPTH) throw new RangeError();
    if (box.querySelector("a")) throw new RangeError(); // \ref would link into this page's fragment
    for (const labelled of box.querySelectorAll("[id]")) labelled.removeAttribute("id");
  } catch {
    box.replaceChildren(el("code", {}, source));
  }
  return box;
}
