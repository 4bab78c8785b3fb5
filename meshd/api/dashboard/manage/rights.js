// Permission checks and error display for the admin dialogs.

import { el, prose } from "../dom.js";
import { ApiError, call } from "../http.js";
import { askForKey } from "../key.js";

const TIMEOUT_MS = 5000;

// This only affects the UI, because the node enforces access. If the node does not respond, the controls stay visible.
export async function isAdmin() {
  try {
    return (await (await call("/mesh/caller", { signal: AbortSignal.timeout(TIMEOUT_MS) })).json()).right === "admin";
  } catch {
    return true;
  }
}

// `again` is called when another key may have been entered.
export const onlyLooking = (again) => [
  "Your API key cannot make changes. ",
  el("button", { class: "link", on: { click: () => askForKey({ required: false }).then(again) } }, "Use another key"),
];

export const failure = (error) => prose(error instanceof ApiError ? error.message : "The node does not answer. Try again.");
