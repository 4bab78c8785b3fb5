// Markdown as elements. The libraries only tokenize: no HTML is ever parsed, so a model cannot inject markup.

import { el, pick } from "./dom.js";
import { findFormulas, formula } from "./formulas.js";
import MarkdownIt from "./vendor/markdown-it.js";
import { languages, tokenizeWith } from "./vendor/speed-highlight.js";
import { copyButton } from "./widgets.js";

const parser = new MarkdownIt({ html: false, linkify: true });
parser.use(findFormulas);
parser.linkify.set({ fuzzyLink: false }); // "setup.py" is not a web site

const PLAIN_TAGS = new Set(["p", "ul", "li", "blockquote", "strong", "em", "s", "thead", "tbody", "tr"]);
const HIGHLIGHT_CHARS = 20000; // a growing block is highlighted again with every token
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

// Returns the top-level blocks.
export const markdown = (text) => build(parser.parse(text, {}));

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
  if (token.type === "heading_open") return el("h3", { "data-size": tag }); // below the message's own heading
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
    case "image": // never loaded: its address could carry the conversation out of the room
      return [link(token.attrGet("src"), token.content || "image")];
    default:
      return [token.content];
  }
}

function link(href, ...children) {
  if (!/^(https?:\/\/|mailto:)/i.test(href)) return el("span", {}, children);
  return el("a", { href, title: href, target: "_blank", rel: "noopener noreferrer" }, children);
}

function codeBlock(text, language) {
  const code = el("code");
  const grammar = pick(languages, pick(ALIASES, language, language), null);
  const add = (piece, kind) => code.append(kind ? el("span", { "data-token": kind }, piece) : piece);
  if (grammar && text.length <= HIGHLIGHT_CHARS) tokenizeWith(text, grammar, add, { languages });
  else add(text);
  const head = el(
    "div",
    { class: "row" },
    el("span", { class: "muted grow" }, language),
    copyButton("Copy code", () => text),
  );
  return el("div", { class: "code", dir: "ltr" }, head, el("pre", { tabindex: 0 }, code));
}
