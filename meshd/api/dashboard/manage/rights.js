// What the dialogs that change the room share: whether the key may do that, and how a failure is told.

import { el, prose } from "../dom.js";
import { ApiError, call } from "../http.js";
import { askForKey } from "../key.js";

const TIMEOUT_MS = 5000;

// This only tidies the page: the node checks the rights. If it does not answer, the controls stay.
export async function isAdmin() {
  try {
    return (await (await call("/mesh/caller", { signal: AbortSignal.timeout(TIMEOUT_MS) })).json()).right === "admin";
  } catch {
    return true;
  }
}

// `again` is called when another key may have been entered.
export const onlyLooking = (again) => [
  "Your key cannot make changes. ",
  el("button", { class: "link", on: { click: () => askForKey({ required: false }).then(again) } }, "Use another key"),
];

export const failure = (error) => prose(error instanceof ApiError ? error.message : "The node does not answer. Try again.");
