// The Settings dialog: instructions and sampling for the chat, and deleting what the browser has stored.

import { $ } from "../dom.js";
import { load, names, remove, save } from "../storage.js";

const form = $("settings-form");
const fields = [...form.elements].filter((field) => field.name);

// The saved values are the form's defaults, so a reset discards edits that were not saved.
function adopt(values) {
  for (const field of fields) if (typeof values?.[field.name] === "string") field.defaultValue = values[field.name];
}

export function startSettings() {
  adopt(load("settings"));
  $("settings-open").addEventListener("click", () => {
    form.reset();
    $("settings").showModal();
  });
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    const values = Object.fromEntries(new FormData(form));
    adopt(values);
    save("settings", values);
    $("settings").close();
  });
  $("forget").addEventListener("click", () => {
    if (!confirm("Delete all chats, the settings and the saved API key from this browser?")) return;
    // Clear the storage last, or a running response would be saved again.
    addEventListener("pagehide", () => names().forEach(remove));
    location.reload();
  });
}

// Returns {system, temperature, max_tokens}, without those that are empty.
export function settings() {
  const valueOf = (field) => (field.type === "number" ? Number(field.defaultValue) : field.defaultValue);
  return Object.fromEntries(fields.filter((field) => field.defaultValue).map((field) => [field.name, valueOf(field)]));
}
