// The API key: taken from a link or typed in, and remembered by the browser.

import { $, say } from "./dom.js";
import { load, save } from "./storage.js";

const REFUSED = "This API key is not known here. If it came from an invite, it has expired or was revoked: ask for a new link.";
let key = null;
let untried = []; // These keys are fallbacks, so that an expired link does not discard the browser's saved key.
let asking = null;

export const currentKey = () => key;

// Returns whether the key is from an ask-only invite. This only affects the UI, because the node enforces access.
export const isGuest = () => Boolean(key?.startsWith("mesh-ask-"));

export function startKey(fromLink) {
  untried = [fromLink, load("key")].filter((each) => typeof each === "string" && !faultOf(each));
  if (untried.length) use(untried.shift());
  $("key-form").addEventListener("submit", (event) => {
    event.preventDefault();
    const text = $("key-text").value.trim();
    const entered = new URLSearchParams(text.split("#")[1]).get("key") ?? text;
    $("key-text").value = "";
    if (faultOf(entered)) return say($("key-why"), faultOf(entered));
    use(entered);
    $("key-dialog").close();
  });
  $("key-dialog").addEventListener("cancel", (event) => $("key-cancel").hidden && event.preventDefault());
}

function use(entered) {
  key = entered;
  save("key", key);
  $("invite-open").hidden = $("models-open").hidden = isGuest();
}

function faultOf(text) {
  // The mesh key must not travel over plain HTTP.
  if (text.includes("mesh-key-v1:")) return "That is the mesh key, which is for devices. Use the API key, which 'meshd key show --api' prints.";
  return /^[!-~]+$/.test(text) ? "" : "An API key has no spaces or accents. Copy it again, without the text around it.";
}

export async function replaceRefusedKey() {
  if (untried.length) use(untried.shift());
  else await askForKey({ required: true });
}

// Resolves when the dialog closes. All callers share one dialog.
export function askForKey({ required }) {
  asking ??= new Promise((resolve) => {
    say($("key-why"), required && key ? REFUSED : "");
    $("key-cancel").hidden = required;
    $("key-dialog").addEventListener("close", resolve, { once: true });
    $("key-dialog").showModal();
  }).finally(() => (asking = null));
  return asking;
}
