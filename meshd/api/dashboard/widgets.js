// Small controls that several parts of the page use: buttons, copying, messages, dialogs and drawers.

import { $, el, icon, say } from "./dom.js";

const TOAST_MS = 10000;
let toastTimer = null;

// `name` lets screen readers distinguish buttons that have the same label.
export const button = (label, click, name) =>
  el("button", { type: "button", class: "button", "aria-label": name, on: { click } }, label);

export const tool = (symbol, label, click) =>
  el("button", { type: "button", class: "tool", "aria-label": label, title: label, on: { click } }, icon(symbol));

export const command = (text) =>
  el(
    "div",
    { class: "command" },
    el("code", {}, text),
    copyButton("Copy", () => text),
  );

// Announces a message to screen readers without displaying it.
export const announce = (text) => say($("announcer"), text);

export function toast(text) {
  say($("toast"), text);
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => say($("toast"), ""), TOAST_MS);
}

export function copyButton(label, textOf) {
  const control = tool("copy", label, async () => {
    if (!(await copy(textOf(), control))) return toast("The browser refused to copy. Select the text and copy it yourself.");
    announce("Copied");
    control.replaceChildren(icon("check"));
    setTimeout(() => control.replaceChildren(icon("copy")), 1500);
  });
  return control;
}

async function copy(text, control) {
  if (navigator.clipboard)
    return navigator.clipboard.writeText(text).then(
      () => true,
      () => false,
    );
  // Over plain HTTP, only selected text can be copied. The field goes next to the button, because everything outside an open
  // dialog is inert.
  const field = el("textarea", { class: "visually-hidden", readonly: true }, text);
  control.after(field);
  field.select();
  field.setSelectionRange(0, text.length); // iOS ignores select()
  const copied = document.execCommand("copy");
  field.remove();
  control.focus();
  return copied;
}

export function startDialogs() {
  document.addEventListener("click", ({ target }) => {
    if (target.closest("[data-close]") || target.matches(".drawer")) target.closest("dialog")?.close();
  });
  drawer("sidebar", 1180);
  drawer("room", 820);
}

// Moves a side panel into its dialog while the window is narrow. style.css has the same widths.
function drawer(id, width) {
  const dialog = $(`${id}-drawer`);
  const narrow = matchMedia(`(max-width: ${width}px)`);
  const place = () => {
    dialog.close();
    if (narrow.matches) dialog.append($(id));
    else dialog.before($(id));
  };
  narrow.addEventListener("change", place);
  $(`${id}-open`).addEventListener("click", () => dialog.showModal());
  place();
}
