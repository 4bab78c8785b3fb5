// One turn of a chat on the screen: the question, the answer, and the devices that computed it.

import { sheet, thumbnail } from "./attachments.js";
import { el, icon, patch, prose, say, withFewMarks } from "../dom.js";
import { markdown, plainText } from "./markdown.js";
import { shownName } from "../room/room.js";
import { button, copyButton, tool } from "../widgets.js";

const drawn = new WeakMap(); // This map holds a copy of the turn that each element last rendered.

// Enter sends and Shift+Enter breaks the line. A touch keyboard has no Shift+Enter, so there Enter breaks the line.
export const isSendKey = (event) =>
  event.key === "Enter" && !event.shiftKey && !event.isComposing && !matchMedia("(pointer: coarse)").matches;

// `actions`: {ask(question), correct(answer), show(version)}. Each makes or shows another version of this turn.
export function makeTurn({ ask, correct, show }) {
  const turn = () => drawn.get(item);
  const mine = el(
    "div",
    { class: "mine" },
    el("h2", { class: "visually-hidden" }, "You"),
    el(
      "span",
      { class: "redo" },
      tool("edit", "Edit", () => edit(mine, turn().question, "Send", ask)),
    ),
    el("p", { class: "words", dir: "auto" }),
  );
  const words = el("div", { class: "words", dir: "auto" });
  const step = (symbol, label, by) => tool(symbol, label, () => show(turn().version + by));
  const versions = el(
    "span",
    { class: "versions" },
    step("left", "Previous version", -1),
    el("span", { class: "muted" }),
    step("right", "Next version", 1),
  );
  const redo = el(
    "span",
    { class: "redo" },
    tool("retry", "Retry", () => ask(turn().question)),
    tool("edit", "Edit the response", () => edit(words, turn().answer, "Save", correct)),
    versions,
  );
  const copy = copyButton("Copy response", () => turn().answer);
  const theirs = el(
    "div",
    { class: "theirs" },
    el("h2"),
    el("details", { class: "reasoning" }, el("summary"), el("p")),
    words,
    el("div", { class: "remarks" }),
    el(
      "div",
      { class: "row" },
      el("span", { class: "actions" }, copy, redo),
      el("span", { class: "hops" }),
      el("span", { class: "how muted" }),
    ),
  );
  const item = el("article", { class: "turn" }, el("div", { class: "thumbnails" }), mine, theirs);
  return item;
}

// With `isPlain`, the response is shown as plain text instead of Markdown.
export function fillTurn(item, turn, running, isPlain) {
  const part = (selector) => item.querySelector(selector);
  const before = drawn.get(item);
  if (before?.answer !== turn.answer) patch(part(".theirs .words"), (isPlain ? plainText : markdown)(turn.answer));
  if (before?.pictures !== turn.pictures || before.files !== turn.files)
    part(".thumbnails").replaceChildren(...turn.pictures.map(thumbnail), ...turn.files.map(sheet));
  drawn.set(item, { ...turn });
  const [previous, place, next] = part(".versions").children;
  part(".versions").hidden = turn.others.length === 0;
  say(place, `${turn.version + 1} / ${turn.others.length + 1}`);
  previous.setAttribute("aria-disabled", turn.version === 0); // a disabled button would lose the focus
  next.setAttribute("aria-disabled", turn.version === turn.others.length);
  item.setAttribute("aria-busy", running);
  say(part(".mine .words"), withFewMarks(turn.question));
  say(part(".theirs h2"), shownName(turn.model) || "The room");
  part(".reasoning").hidden = !turn.reasoning;
  say(part(".reasoning summary"), running && !turn.answer ? "Thinking …" : "Reasoning");
  say(part(".reasoning p"), withFewMarks(turn.reasoning));
  patch(part(".remarks"), [
    ...turn.recoveries.map((text) => el("p", { class: "recovery" }, icon("swap"), text)),
    turn.error && el("p", { class: "failed" }, el("span", {}, prose(turn.error))),
  ]);
  say(part(".hops"), turn.route.join(" → "));
  say(part(".how"), [turn.speed, turn.note].filter(Boolean).join(" · ") || (running || turn.error ? "" : "not finished"));
}

// Puts an editor in the place of `shown`. It stays open if `take` refuses the text.
function edit(shown, text, verb, take) {
  if (shown.hidden) return;
  const opener = document.activeElement;
  const close = () => {
    editor.remove();
    shown.hidden = false;
    opener.focus();
  };
  const send = () => take(field.value) && close();
  const keydown = (event) => {
    if (event.key === "Escape") close();
    if (!isSendKey(event)) return;
    event.preventDefault();
    send();
  };
  const rows = Math.min(14, 2 + text.split("\n").length + Math.floor(text.length / 80));
  const field = el("textarea", { rows, dir: "auto", "aria-label": "Edit the message", on: { keydown } }, text);
  const editor = el("div", { class: "editor row" }, field, button("Cancel", close), button(verb, send));
  shown.hidden = true;
  shown.after(editor);
  field.focus();
  field.setSelectionRange(text.length, text.length);
}
