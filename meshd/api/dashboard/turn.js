// One turn of a chat on the screen: the question, the answer, and the devices that computed it.

import { thumbnail } from "./attachments.js";
import { el, icon, patch, say } from "./dom.js";
import { markdown } from "./markdown.js";
import { button, copyButton, tool } from "./widgets.js";

const drawn = new WeakMap(); // element -> a copy of the turn that it shows

// Enter sends and Shift+Enter breaks the line. A touch keyboard has no Shift+Enter, so there Enter breaks the line.
export const isSendKey = (event) =>
  event.key === "Enter" && !event.shiftKey && !event.isComposing && !matchMedia("(pointer: coarse)").matches;

// `askAgain` takes a question that replaces this turn.
export function makeTurn(askAgain) {
  const mine = el(
    "div",
    { class: "mine" },
    el("h2", { class: "visually-hidden" }, "You"),
    el(
      "span",
      { class: "redo" },
      tool("edit", "Edit", () => edit(mine, drawn.get(item).question, askAgain)),
    ),
    el("p", { class: "words", dir: "auto" }),
  );
  const copy = copyButton("Copy answer", () => drawn.get(item).answer);
  const retry = el(
    "span",
    { class: "redo" },
    tool("retry", "Retry", () => askAgain(drawn.get(item).question)),
  );
  const theirs = el(
    "div",
    { class: "theirs" },
    el("h2"),
    el("details", { class: "reasoning" }, el("summary"), el("p")),
    el("div", { class: "words", dir: "auto" }),
    el("div", { class: "remarks" }),
    el(
      "div",
      { class: "row" },
      el("span", { class: "actions" }, copy, retry),
      el("span", { class: "hops" }),
      el("span", { class: "how muted" }),
    ),
  );
  const item = el("article", { class: "turn" }, el("div", { class: "thumbnails" }), mine, theirs);
  return item;
}

export function fillTurn(item, turn, running) {
  const part = (selector) => item.querySelector(selector);
  if (drawn.get(item)?.answer !== turn.answer) patch(part(".theirs .words"), markdown(turn.answer));
  if (drawn.get(item)?.pictures !== turn.pictures) part(".thumbnails").replaceChildren(...turn.pictures.map(thumbnail));
  drawn.set(item, { ...turn });
  item.setAttribute("aria-busy", running);
  say(part(".mine .words"), turn.question);
  say(part(".theirs h2"), turn.model || "The room");
  part(".reasoning").hidden = !turn.reasoning;
  say(part(".reasoning summary"), running && !turn.answer ? "Thinking …" : "Thoughts");
  say(part(".reasoning p"), turn.reasoning);
  patch(part(".remarks"), [
    ...turn.recoveries.map((text) => el("p", { class: "recovery" }, icon("swap"), text)),
    turn.error && el("p", { class: "failed" }, turn.error),
  ]);
  say(part(".hops"), turn.route.join(" → "));
  say(part(".how"), [turn.speed, turn.note].filter(Boolean).join(" · ") || (running || turn.error ? "" : "not finished"));
}

function edit(mine, question, askAgain) {
  const close = () => {
    editor.remove();
    mine.hidden = false;
    mine.querySelector("button").focus();
  };
  const send = () => {
    close();
    askAgain(field.value);
  };
  const keydown = (event) => {
    if (event.key === "Escape") close();
    if (!isSendKey(event)) return;
    event.preventDefault();
    send();
  };
  const field = el("textarea", { rows: 3, dir: "auto", "aria-label": "Edit your message", on: { keydown } }, question);
  const editor = el("div", { class: "editor row" }, field, button("Cancel", close), button("Send", send));
  mine.hidden = true;
  mine.after(editor);
  field.focus();
  field.setSelectionRange(question.length, question.length);
}
