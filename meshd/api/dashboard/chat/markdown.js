// Markdown as elements. The libraries only tokenize: no HTML is ever parsed, so a model cannot inject markup.

import { el, pick, withFewMarks } from "../dom.js";
import { findFormulas, formula } from "./formulas.js";
import MarkdownIt from "../vendor/markdown-it.js";
import { languages, tokenizeWith } from "../vendor/speed-highlight.js";
import { copyButton } from "../widgets.js";

const parser = new MarkdownIt({ html: false, linkify: true });
parser.use(findFormulas);
parser.linkify.set({ fuzzyLink: false }); // "setup.py" is not a web site

const PLAIN_TAGS = new Set(["p", "ul", "li", "blockquote", "strong", "em", "s", "thead", "tbody", "tr"]);
// Highlighting is limited, because a streaming code block is highlighted again for every token.
const HIGHLIGHT_CHARS = 20000;
const MAX_CHARS = 150000;
const MAX_TOKENS = 30000;
const MAX_PARAGRAPH_CHARS = 20000; // A paragraph's layout time can grow faster than its length.
// This pattern splits plain text into chunks, preferably at line ends.
const PIECE = /.{1,4000}$|.{0,4000}\n|.{1,4000}/gsu;
const MAX_LINK_CHARS = 4000; // URL length is limited, because a reference link can be repeated thousands of times.
const DRAWING_MS = 2000; // After this much time in one render, the remaining code is not highlighted.
const ALIASES = {
  python: "py",
  javascript: "js",
  jsx: "js",
  typescript: "ts",
  tsx: "ts",
  sh: "bash",
  shell: "bash",
  zsh: "bash",
  cpp: "c",
  "c++": "c",
  rust: "rs",
  yml: "yaml",
  dockerfile: "docker",
  makefile: "make",
};

let lateAt = null; // This is the deadline of the current render, which may cover many responses.
const isLate = () => performance.now() > lateAt;

// Returns the top-level blocks. A text that is too large is shown as it was written.
export function markdown(text) {
  if (lateAt === null) {
    lateAt = performance.now() + DRAWING_MS;
    queueMicrotask(() => (lateAt = null));
  }
  if (text.length > MAX_CHARS) return plainText(text);
  const tokens = parser.parse(withFewMarks(text), {});
  const size = tokens.reduce((sum, token) => sum + 1 + (token.children?.length ?? 0), 0);
  const hasEndlessParagraph = tokens.some(({ type, content }) => type === "inline" && content.length > MAX_PARAGRAPH_CHARS);
  return size > MAX_TOKENS || hasEndlessParagraph ? plainText(text) : build(tokens);
}

export const plainText = (text) => (withFewMarks(text).match(PIECE) ?? []).map((piece) => el("p", { class: "as-written" }, piece));

function build(tokens) {
  const open = [el("div")];
  for (const token of tokens) {
    if (token.hidden) continue; // the paragraphs of a tight list
    if (token.nesting > 0) open.push(open.at(-1).appendChild(container(token)));
    else if (token.nesting < 0) open.pop();
    else open.at(-1).append(...leaf(token));
  }
  return [...open[0].childNodes];
}

function container(token) {
  const { tag } = token;
  if (tag === "a") return link(token.attrGet("href"));
  if (tag === "ol") return el("ol", { start: token.attrGet("start") });
  if (tag === "table") return el("table", { tabindex: 0 });
  if (tag === "th" || tag === "td") return el(tag, { "data-align": token.attrGet("style")?.split(":")[1] });
  // Use h3 to stay below the message's own heading level.
  if (token.type === "heading_open") return el("h3", { "data-size": tag });
  return el(PLAIN_TAGS.has(tag) ? tag : "span");
}

function leaf(token) {
  switch (token.type) {
    case "inline":
      return build(token.children);
    case "fence":
    case "code_block":
      return [codeBlock(token.content.replace(/\n$/, ""), token.info.trim().split(/\s/)[0].toLowerCase())];
    case "code_inline":
      return [el("code", {}, token.content)];
    case "formula":
      return [formula(token.content, token.block)];
    case "softbreak":
    case "hardbreak":
      return [el("br")];
    case "hr":
      return [el("hr")];
    case "image": // Images are never loaded, because their URLs could leak the conversation.
      return [link(token.attrGet("src"), token.content || "image")];
    default:
      return [withFewMarks(token.content)]; // Decoded HTML entities may have added combining marks.
  }
}

function link(href, ...children) {
  if (href.length > MAX_LINK_CHARS || !/^(https?:\/\/|mailto:)/i.test(href)) return el("span", {}, children);
  return el("a", { href, title: href, target: "_blank", rel: "noopener noreferrer" }, children);
}

function coloured(text, grammar) {
  const pieces = [];
  const add = (piece, kind) => pieces.push(kind ? el("span", { "data-token": kind }, piece) : piece);
  tokenizeWith(text, grammar, add, { languages });
  return pieces;
}

function codeBlock(text, language) {
  const grammar = pick(languages, pick(ALIASES, language, language), null);
  const isColoured = grammar && text.length <= HIGHLIGHT_CHARS && !isLate();
  const code = el("code", {}, isColoured ? coloured(text, grammar) : text);
  const head = el(
    "div",
    { class: "row" },
    el("span", { class: "muted grow" }, language),
    copyButton("Copy code", () => text),
  );
  return el("div", { class: "code", dir: "ltr" }, head, el("pre", { tabindex: 0 }, code));
}
